"""A real browser for scenarios: headless Chromium from the PATH, driven by Playwright."""

import os
import re
import shutil
import site
import time
from collections.abc import Callable
from pathlib import Path

from install import TARGET

for packages in TARGET.glob("python/lib/*/site-packages"):  # tests/all installs them
    site.addsitedir(str(packages))

from playwright.sync_api import Locator, Page, ViewportSize, expect, sync_playwright  # noqa: E402

__all__ = ["PHONE", "Browser", "expect", "open_display", "photograph", "weigh"]

DESK: ViewportSize = {"width": 1360, "height": 860}
PHONE: ViewportSize = {"width": 390, "height": 844}
MAX_WAIT_MS = 1000 * int(os.environ.get("BLIXARD_TEST_MAX_WAIT", "60"))
# Console messages about a violated security policy, or about a request that a change of the rig's addresses has aborted.
ERRORS = re.compile("Content Security|ERR_NETWORK_CHANGED")
COUNT_COLOURS = """canvas => canvas.width && new Set(new Uint32Array(
  canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height).data.buffer)).size"""


class Browser:
    """A browser that exits with the rig."""

    def __init__(self) -> None:
        # The full browser renders a window even when headless, on the CPUs that the cluster also uses.
        program = shutil.which("chromium-headless-shell") or shutil.which("chromium")
        assert program, "cannot find chromium in PATH"
        self._browser = sync_playwright().start().chromium.launch(executable_path=program, args=["--no-proxy-server"])
        self.errors: list[str] = []  # of all pages: script errors, and what ERRORS matches
        expect.set_options(timeout=MAX_WAIT_MS)

    def page(self) -> Page:
        """Returns a blank page with no stored state."""
        page = self._browser.new_context(viewport=DESK, ignore_https_errors=True).new_page()
        page.set_default_timeout(MAX_WAIT_MS)
        page.on("pageerror", lambda error: self.errors.append(f"{error.stack}"))
        page.on("console", lambda said: self.errors.append(said.text) if ERRORS.search(said.text) else None)
        return page

    def sign_in(self, url: str, identity: str) -> Page:
        """Opens the web UI as the user whose credentials file has this text."""
        page = self.page()
        page.goto(url)
        page.get_by_label("Password").fill(identity.split("Password:")[1].splitlines()[0])
        page.keyboard.press("Enter")
        expect(page.get_by_role("heading", name="Overview")).to_be_visible()
        return page


def open_display(page: Page, instance: str) -> Locator:
    """Opens the graphical console of an instance, and returns its canvas once that has more than one colour."""
    page.evaluate("name => location.hash = `#/vms/${name}`", instance)
    page.get_by_role("button", name="Open display").click()
    canvas = page.get_by_role("application", name=f"Display of {instance}").locator("canvas")
    deadline = time.monotonic() + MAX_WAIT_MS / 1000
    while canvas.evaluate(COUNT_COLOURS) < 2:
        assert time.monotonic() < deadline, f"the display of {instance} stays blank"
        page.wait_for_timeout(200)
    return canvas


def photograph(page: Page, name: str, subject: str = "body") -> None:
    """Checks that the view fits a phone and that the dark theme differs. Saves screenshots in BLIXARD_PICTURES."""
    folder, grounds = os.environ.get("BLIXARD_PICTURES"), set()
    for look in ["phone", "dark", "light"]:
        size = PHONE if look == "phone" else DESK
        page.set_viewport_size(size)
        page.emulate_media(color_scheme="dark" if look == "dark" else "light")
        assert page.evaluate("document.documentElement.scrollWidth") <= size["width"], f"{name} is too wide: {look}"
        grounds.add(page.evaluate("getComputedStyle(document.body).backgroundColor"))
        if folder:
            page.evaluate("scrollTo(0, 0)")
            page.locator(subject).scroll_into_view_if_needed()
            page.screenshot(path=Path(folder, f"{name}-{look}.png"), caret="initial")
    assert len(grounds) == 2, grounds


def weigh(page: Page) -> Callable[[], int]:
    """Returns a function that counts the bytes this page receives from now on, including headers."""
    got: dict[str, int] = {}

    def add(request: str, more: int) -> None:
        got[request] = got.get(request, 0) + more

    tools = page.context.new_cdp_session(page)
    tools.on("Network.responseReceived", lambda news: add(news["requestId"], news["response"]["encodedDataLength"]))
    tools.on("Network.dataReceived", lambda news: add(news["requestId"], news["encodedDataLength"]))
    tools.on("Network.loadingFinished", lambda news: got.update({news["requestId"]: news["encodedDataLength"]}))
    page.on("websocket", lambda socket: socket.on("framereceived", lambda data: add(socket.url, len(data))))
    tools.send("Network.enable")
    return lambda: sum(got.values())
