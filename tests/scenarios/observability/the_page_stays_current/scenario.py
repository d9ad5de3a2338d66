"""Windows of the web UI that stay open through faults show the same as new ones."""

import difflib
import re

from browser import Browser, expect

time_limit(300)
hosts = [alpha, beta, gamma]
PAGE = "https://192.168.1.1:7421"
INSTANCE = "shop-0"
# The text of a page, without readings and log lines, which an older window has more of.
TEXT = """() => {
  const page = document.getElementById("app").cloneNode(true);
  page.querySelectorAll("[role=log], .charts, .meters b, .rates, td.numeric").forEach((reading) => reading.remove());
  page.querySelectorAll("section, p, li, dt, tr").forEach((block) => block.prepend("\\n"));
  return page.textContent;
}"""
QUANTITY = re.compile(r"[\d.]+ (ms|s|min|[KMG]?i?B)(?![a-z])")


def window(path):
    page = session.new_page()
    page.goto(f"{PAGE}/#/{path}")
    expect(page.get_by_role("heading", level=1)).to_be_visible()
    return page


def region(page, name):
    return page.get_by_role("region", name=name, exact=True)


def differences(old, new):
    texts = [QUANTITY.sub("…", page.evaluate(TEXT)).splitlines() for page in (old, new)]
    loading = [line for line in texts[1] if "Loading…" in line]
    return loading + list(difflib.unified_diff(*texts, "open", "new", n=0, lineterm=""))


def compare(*pages):
    """Waits until each page shows the same as a new window."""
    for old in pages:
        new = window(old.url.split("#/")[1])
        expect(region(new, "History")).to_be_visible()
        wait_for(f"{old.url} to be current", lambda old=old, new=new: differences(old, new), lambda seen: not seen)
        new.close()


with subtest("a host's page lists the copies that it has, and predicts a failover"):
    start_all()
    network.attach_rig()
    browser = Browser()
    lead_from(alpha, hosts)
    primary, standby = wait_until_in_sync(hosts, INSTANCE)
    alpha.succeed(f"blixard volume snapshot {INSTANCE} first", timeout=MAX_WAIT)
    identity = alpha.succeed("cd /run; blixard user add chief --role admin > /dev/null; cat chief.pem")
    overview = browser.sign_in(PAGE, identity)
    session = overview.context
    instance, host = window(f"vms/{INSTANCE}"), window(f"hosts/{standby.name}")
    points = region(instance, "Snapshots and backups")
    expect(points.get_by_role("button", name="Restore")).to_be_enabled()
    expect(region(host, "Other volumes and copies")).to_contain_text(f"{INSTANCE}: replica on {standby.name} in sync")
    host.goto(f"{PAGE}/#/hosts/{primary.name}")
    expect(region(host, "If this host is lost")).to_contain_text(f"Start elsewhere{INSTANCE}")

with subtest("a long log says that it is cut, and a module that has failed to load is retried"):
    counter = run_task(alpha, "seq 2000")
    overview.route(re.compile("file=tasks.js"), lambda route: route.abort(), times=1)
    overview.goto(f"{PAGE}/#/tasks/{counter}")
    expect(overview.get_by_role("alert")).to_contain_text("Cannot load this part")
    expect(overview.get_by_role("log")).to_contain_text(" 2000")
    expect(region(overview, "Log")).to_contain_text("Earlier lines are left out")

with subtest("the filter finds a job by its outcome"):
    alpha.fail(f"blixard volume snapshot {INSTANCE} first", timeout=MAX_WAIT)
    overview.keyboard.press("j")
    expect(overview.get_by_role("row")).to_have_count(3)
    overview.get_by_label("Filter").fill("already")
    expect(overview.get_by_role("row")).to_have_text([re.compile("Operation"), re.compile("snapshotfailed")])

with subtest("the pages follow an update that crashes"):
    declared = manifest(alpha)
    shop = declared["vms"]["shop"]
    [runner, *_] = [add_changed_runner(one, shop["runners"][0]) for one in hosts]
    apply(alpha, declared | {"vms": {"shop": shop | {"runners": [runner], "minHealthySeconds": 600}}})
    wait_for("the new release", lambda: row(status(alpha)["vms"], "instance", INSTANCE),
             lambda vm: vm["runner"] == runner and vm["state"] == "running")
    # SIGKILL would not count as a crash, because the fence sends that too.
    primary.succeed(f"kill -ABRT {primary.get_unit_property(unit(primary, INSTANCE), 'MainPID')}")
    expect(region(instance, "History")).to_contain_text(re.compile(f"{INSTANCE} (exited|restarted)"))
    expect(instance.get_by_role("main")).to_contain_text(f"{INSTANCE} has crashed during its update")
    expect(instance.locator("#verdict")).to_contain_text("problem")
    compare(instance, host)

with subtest("the pages follow a failover, and say which answers they lack"):
    wait_until_in_sync(hosts, INSTANCE)
    primary.crash()
    wait_for("the failover", lambda: row(status(alpha)["vms"], "instance", INSTANCE),
             lambda vm: vm["node"] == standby.name and vm["state"] == "running")
    expect(points).to_contain_text(f"The list of jobs may be incomplete. No answer from {primary.name}.")
    expect(region(instance, "Log")).to_contain_text(f"Cannot load the log from {primary.name}")
    compare(instance, host)
    moving = window(f"vms/{INSTANCE}")
    moving.get_by_role("button", name="Move").click()
    expect(moving.get_by_role("dialog")).to_contain_text("No other host is eligible")

with subtest("without a quorum, the pages predict no failover"):
    standby.succeed("systemctl stop blixard")
    during_outage = window(f"vms/{INSTANCE}")
    host.goto(f"{PAGE}/#/hosts/{standby.name}")
    expect(host.get_by_role("alert")).to_contain_text("alpha has no leader")
    expect(region(host, "If this host stays unreachable")).to_contain_text("Unknown")
    compare(instance, host)

with subtest("no error outlasts the outage"):
    standby.succeed("systemctl start blixard")
    primary.start()
    lead_from(alpha, hosts)
    wait_until_in_sync(hosts, INSTANCE)
    for page in [instance, during_outage, host]:
        expect(page.get_by_role("main")).not_to_contain_text(re.compile("Cannot|No answer|cluster recover"))
    compare(instance, during_outage, host)
    expect(moving.get_by_role("dialog").locator("option:checked")).to_contain_text(primary.name)
    during_outage.close()
    moving.close()

with subtest("a reboot is shown, and the failure of a job outlasts it"):
    expect(overview.get_by_role("row")).to_have_count(1)
    expect(region(overview, "Recent failures").locator(".bad")).to_contain_text(f"snapshot of {INSTANCE} failed")
    overview.goto(f"{PAGE}/#/hosts/{primary.name}")
    expect(region(overview, "Details")).to_contain_text("Last reboot")

with subtest("an action ends when the serving host freezes, and a view that is opened then loads afterwards"):
    host.get_by_role("button", name="Cordon").click()
    alpha.pause()
    host.get_by_role("dialog").get_by_role("button", name="Cordon").click()
    expect(host.get_by_role("dialog")).to_contain_text("the outcome is unknown")
    host.goto(f"{PAGE}/#/events")
    expect(host.get_by_role("main")).to_contain_text("This part loads when the connection is back")
    alpha.resume()
    expect(host.get_by_role("heading", level=1)).to_have_text("Events")

with subtest("signing out also ends the session of a tab that returns with Back"):
    host.goto("about:blank")
    overview.get_by_role("button", name="Sign out").click()
    expect(overview.get_by_label("Password")).to_be_visible()
    host.go_back()
    for page in [host, instance, overview]:
        expect(page.get_by_label("Password")).to_be_visible()
        assert page.evaluate("sessionStorage['blixard-key']") is None

with subtest("a new session is valid in all tabs"):
    host.get_by_label("Password").fill(identity.split("Password:")[1].splitlines()[0])
    host.keyboard.press("Enter")
    expect(host.get_by_role("heading", level=1)).to_have_text("Events")
    window("hosts")
    assert browser.errors == [], browser.errors
