"""Measures the web UI and `blixard status` with 300 hosts and 1,000 VMs. All agents and the browser share this machine."""

import urllib.request
from pathlib import Path

from browser import Browser, expect, weigh
from machines.large_cluster import Crowd

time_limit(900)
PAGES, SECONDS = 10, 20
# Records when the first frame with hosts is drawn, and when each newest event is drawn.
WATCH = """
    const drawn = (note) => setTimeout(note);  // the page changes within a frame, and a timer runs after it
    window.events = {};
    new MutationObserver(() => {
      if (document.querySelector(".tile")) drawn(() => window.firstView ??= performance.now());
      const newest = document.querySelector(".events li")?.textContent.slice(9);
      drawn(() => events[newest] ??= Date.now());
    }).observe(document, { subtree: true, childList: true });
"""


def timed(work):
    begun = time.monotonic()
    work()
    return 1000 * (time.monotonic() - begun)


def opened(page):
    page.add_init_script(WATCH)
    link = crowd.link()
    page.wait_for_timeout(2500)  # a new browser window uses both CPUs for a second or two
    page.goto(link)
    page.wait_for_timeout(1500)  # Playwright's polling would use a CPU
    expect(page.locator(".tile")).to_have_count(300)
    return page


def busy(each_second):
    """Returns the agent's CPU usage, in percent of one CPU."""
    def used():
        threads = Path(f"/proc/{crowd.processes[0].pid}/task").glob("*/schedstat")
        return sum(int(thread.read_text().split()[0]) for thread in threads)

    before, begun = used(), time.monotonic()
    for second in range(SECONDS):
        clock.wait_for_timeout(max(0, 1000 - timed(lambda: each_second(second))))
    return (used() - before) / 1e7 / (time.monotonic() - begun)


crowd = Crowd(300)
crowd.declare(1000)
report.at_most("blixard status, wall-clock time, ms", [timed(lambda: crowd.run("status")) for _ in range(30)], 100, 30)
scrapes = [timed(lambda: urllib.request.urlopen("http://127.0.0.1:25000/metrics").read()) for _ in range(10)]
assert crowd.status()["cluster"]["leader"] == "host-001"
report.at_most("metrics scrape of the leader, ms", scrapes, 1000, 100)

browser = Browser()
clock, views = browser.page(), []
for _ in range(10):
    page = opened(browser.page())
    views.append(page.evaluate("firstView"))
    page.context.close()
report.at_most("time to first render, in a new browser profile, ms", views, 200, 200)

page = browser.page()
weight = weigh(page)
opened(page)
report.at_most("transfer size of the web UI and its first status, kB", [weight() / 1000], 100, 100)
delays = []
for host in [f"host-{number}" for number in range(100, 130)]:
    begun = 1000 * time.time()
    crowd.run("node", "cordon", host)
    page.wait_for_timeout(700)
    delays.append(page.evaluate("events")[f"cordoned {host}"] - begun)
page.context.close()
report.at_most("time from command start until its event is rendered, ms", delays, 200, 200, part=1)

loads = {"idle": lambda _: None,
         "one change per second": lambda second: crowd.run("node", ["cordon", "uncordon"][second % 2], "host-200")}
without = {load: busy(work) for load, work in loads.items()}
pages = [opened(browser.page()) for _ in range(PAGES)]
for load, work in loads.items():
    cost = (busy(work) - without[load]) / PAGES
    report.at_most(f"agent CPU per open tab ({PAGES} tabs), {load}, millicores", [10 * cost], 10, 10)
