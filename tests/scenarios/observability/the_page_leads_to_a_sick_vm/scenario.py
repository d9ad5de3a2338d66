"""In a real browser: finding an unhealthy VM with its reason and log, operator actions, and a live host failure."""

import json
import re

from browser import PHONE, Browser, expect, photograph
from external.notification_receiver import Receiver
from manifests import without_vms

time_limit(400)
hosts = [alpha, beta, gamma]
PAGE = "https://192.168.1.1:7421"
NOTIFICATIONS = f"""
[notifications]
web_url = "{PAGE}"
delay_seconds = 1
targets.phone.webhook.url = "http://192.168.1.254:8080/phone"
"""
MARKUP = "<img src=x onerror=alert(1)>"
# A runner whose VM exits immediately.
ENDS = (f"printf '#!/bin/sh\\necho \"cannot parse {MARKUP} in \u202ealiases\"; exit 3\\n' > bin/microvm-run; "
        "rm -f share/microvm/tap-interfaces")
FOREVER = "exec sleep infinity"
# Counts the separate stretches of a chart's first series, which is its only saturated blue.
STRETCHES = """canvas => {
  const { data, width } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
  const columns = Array(width).fill(" ");
  for (let at = 0; at < data.length; at += 4)
    if (data[at + 3] > 100 && data[at] < 50 && data[at + 2] > 150) columns[(at / 4) % width] = "x";
  return columns.join("").match(/x+/g)?.length;
}"""


def visit(name, role, options=""):
    identity = alpha.succeed(f"cd /run; blixard user add {name} --role {role} {options} > /dev/null; cat {name}.pem")
    return browser.sign_in(PAGE, identity)


def notification(text):
    """Waits for a notification whose message starts with this text, and returns it."""
    seen = wait_for(text, lambda: [json.loads(request.body) for request in receiver.to("/phone")],
                    lambda seen: any(one["message"].startswith(text) for one in seen))
    return next(one for one in seen if one["message"].startswith(text))


def region(page, name):
    return page.get_by_role("region", name=name, exact=True)


def card(name):
    return viewer.get_by_role("article", name=name)


def open_view(page, path, heading):
    page.goto(f"{PAGE}/#/{path}")
    expect(page.get_by_role("heading", level=1)).to_have_text(heading)


def button(scope, name):
    return scope.get_by_role("button", name=name, exact=True)


def act(path, action, to=None, plan=None):
    open_view(operator, path, path.split("/")[1])
    button(operator, action).click()
    if to:
        operator.get_by_role("dialog").get_by_role("combobox").select_option(to)
    if plan:
        expect(operator.get_by_role("dialog")).to_contain_text(plan)
    button(operator.get_by_role("dialog"), action).click()
    # Unlike a count, this reports the error in a dialog that stays open.
    expect(operator.get_by_role("dialog")).to_have_text([])


with subtest("the web UI accepts only a user's password"):
    for host in hosts:
        config = host.root / "etc/blixard/config.toml"
        config.write_text(config.read_text() + NOTIFICATIONS)
    with without_vms(hosts):
        start_all()
        network.attach_rig()
        receiver = Receiver()
        browser = Browser()
        wait_for_cluster(hosts)
    alpha.succeed("fallocate -l 150M /var/filler")
    declare_anew(hosts)
    limited = manifest(alpha)
    limited["vms"]["db"]["diskLimits"] = {"bandwidthMiB": 20, "iops": 500}
    limited["firewalls"] = {"db": {"inbound": [{"peers": ["@hosts"]}]}}
    apply(alpha, limited)
    for instance in ["web-0", "web-1", "db-0"]:
        wait_for_vm(hosts, instance)
    anonymous = browser.page()
    anonymous.goto("https://192.168.1.2:7421")
    anonymous.get_by_label("Password").fill("gëraten")
    anonymous.keyboard.press("Enter")
    expect(anonymous.get_by_role("alert")).to_contain_text("no user of this cluster has this password: it is wrong")
    anonymous.close()
    viewer, operator = visit("wall", "viewer"), visit("oncall", "operator")
    expect(viewer.locator("#verdict")).to_have_text("Healthy")
    expect(region(viewer, "Fault tolerance")).to_contain_text("The loss of any one host is survived.")

with subtest("the overview shows an unhealthy VM, and one click leads to its reason and its log, which is rendered as text"):
    [ends, *_] = [add_changed_runner(host, manifest(alpha)["vms"]["web"]["runners"][0], ENDS) for host in hosts]
    alpha.succeed(f"blixard vm create mail --runner {ends} --vcpus 1 --memory 256M --no-kvm")
    expect(region(viewer, "Problems")).to_contain_text("times in a row")
    expect(region(viewer, "Busiest VMs").get_by_role("list", name="CPUs")).to_contain_text(re.compile(r"(web|db)-\d"))
    for host in hosts:
        expect(card(host.name)).to_contain_text(re.compile(r"Memory[\d.]+ [MG]iB[\d.]+ \w+ of "))
    size, free = map(int, alpha.succeed("df --output=size,avail /var/lib/blixard | tail -n 1").split())
    wait_for("the used disk space", lambda: re.search(r"Disk([\d.]+) %", card("alpha").text_content()),
             lambda seen: seen and abs(float(seen[1]) - 100 * (1 - free / size)) < 3)
    photograph(viewer, "3-hosts")
    region(viewer, "Problems").get_by_role("link", name="mail-0").click()
    expect(region(viewer, "Reason")).to_contain_text("exit status 3")
    expect(viewer.get_by_role("log")).to_contain_text(f"cannot parse {MARKUP} in \\u202ealiases")
    expect(region(viewer, "History")).to_contain_text("root@alpha asked to declare mail")
    expect(region(viewer, "History")).to_contain_text("mail-0 was placed on ")
    assert viewer.locator("main img").count() == 0
    photograph(viewer, "unhealthy-vm")

with subtest("a search of the log ignores case, and keeps only the matching lines"):
    log = viewer.get_by_role("log")
    viewer.get_by_label("Search the log").fill("CANNOT PARSE <img")
    viewer.keyboard.press("Enter")
    wait_for("only matches", log.locator("div").all_inner_texts, lambda seen: seen and all(MARKUP in line for line in seen))
    viewer.get_by_label("Search the log").fill("no such text & more")
    viewer.keyboard.press("Enter")
    expect(region(viewer, "Log")).to_contain_text("No matching lines")
    viewer.get_by_label("Search the log").fill("")
    expect(log).to_contain_text("Started")
    viewer.get_by_role("heading", level=1).click()

with subtest("a viewer has no buttons, and the agent refuses their requests"):
    assert viewer.get_by_role("main").get_by_role("button").count() == 0
    own = {"authorization": "Bearer " + viewer.evaluate("sessionStorage['blixard-key']")}
    assert viewer.request.post(f"{PAGE}/page/actions", headers=own, data={"action": "drain", "host": "beta"}).status == 403
    assert viewer.request.post(f"{PAGE}/page/actions", headers=own, data={"action": "stop", "vm": "db"}).status == 403
    assert viewer.request.post(f"{PAGE}/page/plans", headers=own, data={"action": "drain", "host": "beta"}).status == 403
    for action in ["force-off", "reboot", "confirm-dead"]:
        fields = {"action": action, "host": "beta", "vm": "db"}
        assert viewer.request.post(f"{PAGE}/page/actions", headers=own, data=fields).status == 403, action
    assert viewer.request.get(f"{PAGE}/page/instances/web-0/console", headers=own).status == 403
    alpha.succeed("blixard vm rm mail")

with subtest("a VM is reachable by keyboard alone, through a plain table"):
    viewer.keyboard.press("v")
    expect(viewer.get_by_role("rowheader")).to_have_text(["db-0", "web-0", "web-1"])
    assert viewer.get_by_role("checkbox").count() == 0
    for key in ["Tab", "Tab", "Enter", "Enter"]:
        viewer.keyboard.press(key)
    expect(viewer.get_by_role("columnheader", name="VM", exact=True)).to_have_attribute("aria-sort", "descending")
    expect(viewer.get_by_role("rowheader")).to_have_text(["web-1", "web-0", "db-0"])
    viewer.keyboard.type("/web-1\n")
    expect(viewer.get_by_role("rowheader")).to_have_text(["web-1"])
    for _ in range(viewer.get_by_role("columnheader").count() + 2):
        viewer.keyboard.press("Tab")
    viewer.keyboard.press("Enter")
    expect(viewer.get_by_role("heading", level=1)).to_have_text("web-1")

with subtest("Back restores the filter, and a link opens in a new tab without the password"):
    viewer.go_back()
    expect(viewer.get_by_label("Filter")).to_have_value("web-1")
    expect(viewer.get_by_role("rowheader")).to_have_text(["web-1"])
    tab = viewer.context.new_page()
    open_view(tab, "vms/web-1", "web-1")
    assert tab.evaluate("localStorage['blixard-key']") is None
    tab.close()

with subtest("a VM shows its firewall, recorded usage and disk limits, with a gap where samples are missing"):
    open_view(viewer, "vms/db-0", "db-0")
    expect(viewer.get_by_role("main")).to_contain_text(re.compile(r"inbound 1: everything from @hosts \(\d+ packets?\)"))
    memory = viewer.get_by_role("figure", name="Memory")
    expect(memory).to_contain_text(re.compile(r"used [\d.]+ MiB"))
    expect(viewer.get_by_role("figure", name="Disk bandwidth")).to_contain_text("limit 20 MiB/s")
    expect(viewer.get_by_role("figure", name="Disk IOPS")).to_contain_text("limit 500")
    with viewer.expect_response("**/usage?range=week") as week:
        viewer.get_by_label("week").check()
    assert week.value.ok
    steps = [*range(280, 160, -1), *range(100, 0, -1)]
    samples = [{"at": 1000 * (int(time.time()) - 300 * step), "seconds": 300, "memory_bytes": 5e7} for step in steps]
    viewer.route("**/usage?range=day", lambda route: route.fulfill(json={"samples": samples, "missing": []}))
    viewer.get_by_label("day").check()
    wait_for("two lines", lambda: memory.locator("canvas").evaluate(STRETCHES), lambda seen: seen == 2)
    photograph(viewer, "graphs", "figure >> nth=3")
    for path, heading, text in [("hosts", "Hosts", "gamma"),
                                ("events", "Events", re.compile("declare mail.*A manifest was applied")),
                                ("problems", "Problems and progress", "Problems")]:
        open_view(viewer, path, heading)
        expect(viewer.get_by_role("main")).to_contain_text(text)
        photograph(viewer, path)
    viewer.keyboard.press("o")

with subtest("an operator restarts, stops, starts, moves and drains, and the events name the user"):
    before = wait_for_answer(alpha, "db-0")
    act("vms/db-0", "Restart")
    wait_for("another boot", lambda: answer(alpha, "db-0"), lambda seen: seen and seen != before)
    act("vms/db-0", "Stop", plan="db-0 (stop)")
    wait_for_state(alpha, "db-0", "stopped")
    act("vms/db-0", "Start")
    wait_for_vm(hosts, "db-0")
    act("hosts/beta", "Drain")
    expect(card("beta")).to_contain_text("drained")
    act("hosts/beta", "Uncordon")
    wait_for_health(alpha)
    act("vms/web-0", "Move", to="beta", plan="web-0 (move): restarts on beta")
    expect(card("beta").get_by_role("link", name="web-0", exact=True)).to_be_visible()
    orders = re.findall("by oncall: (.*)", alpha.succeed("blixard events"))
    orders = [order for order in orders if not order.startswith("fetch the runner")]
    assert orders == ["restart db-0", "stop db", "start db", "drain beta", "uncordon beta", "move web-0 to beta"], orders

with subtest("the move dialog proposes the standby that the agent reports"):
    def add_standby(route):
        details = route.fetch().json()
        eligible = [verdict["node"] for verdict in details["explained"]["verdicts"] if not verdict["obstacle"]]
        assert len(eligible) == 2, details
        details["explained"]["instance"]["standby"] = {"host": eligible[-1]}
        route.fulfill(json=details)

    open_view(operator, "vms/db-0", "db-0")
    operator.route("**/page/instances/db-0", add_standby)
    button(operator, "Move").click()
    expect(operator.get_by_role("dialog").locator("option:checked")).to_contain_text("(standby)")
    operator.unroute_all(behavior="wait")

with subtest("an action on several VMs shows a plan and a result for each"):
    open_view(operator, "vms", "VMs")
    for instance in ["db-0", "web-0"]:
        operator.get_by_label(f"Select {instance}").check()
    photograph(operator, "vms")
    dialog = operator.get_by_role("dialog")
    button(operator, "Stop").click()
    expect(dialog).to_contain_text(re.compile(r"db-0 \(stop\).*web-0 \(stop\)"))
    button(dialog, "Cancel").click()
    button(operator, "Move").click()
    dialog.get_by_role("combobox").select_option("beta")
    expect(dialog.get_by_role("status")).to_contain_text("db-0 (move)")
    button(dialog, "Cancel").click()
    alpha.succeed("blixard vm stop db")
    wait_for_state(alpha, "db-0", "stopped")
    before = wait_for_answer(alpha, "web-0")
    button(operator, "Restart").click()
    button(dialog, "Restart").click()
    expect(dialog.get_by_role("listitem")).to_have_text([re.compile(r"db-0 failed \S"), "web-0 accepted"])
    photograph(operator, "several-vms", "dialog")
    button(dialog, "Close").click()
    alpha.succeed("blixard vm start db")
    wait_for("another boot", lambda: answer(alpha, "web-0"), lambda seen: seen and seen != before)

with subtest("an operator rolls an update back and retries it, and a crash loop is never shown as running"):
    # This guest stays up after its third exit.
    script = "echo >> runs; [ $(wc -l < runs) -gt 3 ] || exit 3; exec sleep infinity"
    [flaky, *_] = [add_stand_in_runner(host, "flaky", "qemu", script) for host in hosts]
    alpha.succeed(f"blixard vm create flaky --runner {flaky} --vcpus 1 --memory 32M --no-kvm")

    wait_for_state(alpha, "db-0", "running")
    [runner, *_] = [add_changed_runner(host, limited["vms"]["db"]["runners"][0]) for host in hosts]
    never_ready = limited["vms"]["db"] | {"runners": [runner], "ready": "tcp://:81"}
    apply(alpha, limited | {"vms": limited["vms"] | {"db": never_ready}})
    act("vms/db-0", "Roll back")
    expect(button(operator, "Retry update")).to_be_visible()
    button(operator, "Retry update").click()
    button(operator.get_by_role("dialog"), "Update").click()
    expect(button(operator, "Roll back")).to_be_visible()
    apply(alpha, limited)

    open_view(operator, "vms/flaky-0", "flaky-0")
    expect(operator.get_by_role("main").locator(".badge.bad").first).to_have_text("crash loop")
    alpha.succeed("blixard vm rm flaky")
    wait_for_health(alpha)

with subtest("a task has a log, and an admin cancels it"):
    admin = visit("chief", "admin")
    alpha.succeed("blixard task run --name report --memory 32M -- sh -c 'echo counted $((6 * 7)); exec tail -f /dev/null'")
    admin.keyboard.press("t")
    expect(admin.get_by_role("row").filter(has_text="report")).to_contain_text("running")
    photograph(admin, "tasks")
    admin.get_by_role("rowheader").get_by_role("link").click()
    expect(admin.get_by_role("log")).to_contain_text("counted 42")
    button(admin, "Cancel task").click()
    button(admin.get_by_role("dialog"), "Cancel task").click()
    expect(admin.get_by_role("main").locator(".badge")).to_have_text("cancelled")
    photograph(admin, "task")

with subtest("a tab from before an upgrade asks for a reload instead of loading the files of another version"):
    assert admin.request.get(f"{PAGE}/?file=events.js&v=earlier").status == 410
    admin.route(re.compile("file=events.js"), lambda route: route.continue_(url=f"{PAGE}/?file=events.js&v=earlier"))
    admin.keyboard.press("e")
    expect(admin.get_by_role("alert")).to_contain_text("the agent was upgraded")
    admin.close()

with subtest("a user who is limited to one VM sees no other, no error and no host action"):
    tenant = visit("tenant", "operator", "--vm web")
    failures = []
    tenant.on("response", lambda response: response.ok or failures.append(response.url))
    expect(tenant.get_by_role("navigation").get_by_role("link")).to_have_text(["Overview", "VMs", "Hosts", "Jobs", "Events"])
    for path, heading, text in [("", "Overview", "of 2 VMs running"), ("vms", "VMs", "web-1"), ("hosts", "Hosts", "gamma"),
                                ("hosts/beta", "beta", "History"), ("jobs", "Volume jobs", "None."),
                                ("events", "Events", "web-0"), ("vms/web-0", "web-0", re.compile(r"used [\d.]+ MiB"))]:
        open_view(tenant, path, heading)
        expect(tenant.get_by_role("main")).to_contain_text(text)
        assert not re.search("db-0|Cordon|Drain|Cannot", tenant.get_by_role("main").inner_text()), path
    expect(button(tenant, "Restart")).to_be_visible()
    assert failures == [], failures

with subtest("signing out applies to all tabs"):
    tab = tenant.context.new_page()
    open_view(tab, "", "Overview")
    button(tab, "Sign out").click()
    for page in [tenant, tab]:
        expect(page.get_by_label("Password")).to_be_visible()
        assert page.evaluate("sessionStorage['blixard-key']") is None
    tenant.context.close()

with subtest("an operator types into the console of a VM on another host"):
    wait_for_answer(alpha, "web-0")
    open_view(operator, "vms/web-0", "web-0")
    button(operator, "Open console").click()
    terminal = operator.get_by_title("Console of web-0").content_frame
    screen = terminal.locator(".xterm-rows")
    expect(region(operator, "Console")).to_contain_text("Keyboard input is sent to the guest")
    expect(terminal.get_by_label("Terminal input")).to_be_focused()
    operator.keyboard.type("echo \"<b>$((6 * 7))x")
    operator.keyboard.press("Backspace")
    operator.keyboard.type('</b>"\n')
    expect(screen).to_contain_text("<b>42</b>")
    expect(operator.get_by_role("log")).to_contain_text("<b>42</b>")
    expect(region(viewer, "Events")).to_contain_text("oncall asked to open the console of web-0")
    with operator.expect_request(lambda request: bool(re.search(r"\x1b\[\d+;\d+R", request.post_data or ""))) as reply:
        operator.keyboard.type("printf '\\033[31mred%s\\033[0m\\033[6n\\n' dish\n")
    expect(screen.get_by_text("reddish")).to_have_css("color", "rgb(204, 0, 0)")
    # The next session replays that query, and must not answer it.
    button(operator, "Close console").click()
    typed = []
    earlier_session = reply.value.url.split("?")[0]
    operator.on("request", lambda sent: sent.post_data and earlier_session not in sent.url and typed.append(sent.post_data))
    button(operator, "Open console").click()
    expect(screen).to_contain_text("reddish")
    operator.keyboard.type("\necho $((7 * 8))x\n")
    expect(screen).to_contain_text("56x")
    assert typed[0].startswith("\r"), typed
    photograph(operator, "console", "iframe")
    operator.keyboard.press("Shift+Tab")
    expect(button(operator, "Close console")).to_be_focused()

with subtest("input that is stuck in the network closes the console, and the agent drops it when it arrives"):
    held = []
    operator.route("**/page/consoles/*", lambda route: held.append(route.request), times=1)
    terminal.get_by_label("Terminal input").press_sequentially("#echo late\n")
    expect(region(operator, "Console")).to_contain_text("closed: input that did not arrive within 10 s was dropped")
    # A stalled network also hides from the agent that the console has closed, so the request goes to an open one.
    with operator.expect_response("**/web-0/console") as opened:
        button(operator, "Open console").click()
    [stuck] = held
    late = re.sub(r"consoles/\w+", f"consoles/{opened.value.headers['blixard-console']}", stuck.url)
    assert "too late" in operator.request.post(late, headers=stuck.headers, data=stuck.post_data).text()
    expect(screen).to_contain_text("56x")
    operator.keyboard.type("echo $((8 * 9))x\n")
    expect(screen).to_contain_text("72x")
    expect(screen).not_to_contain_text("echo late")

with subtest("input to a paused guest closes the console instead of waiting for the resume"):
    alpha.succeed("blixard vm pause web-0")
    expect(operator.get_by_text("paused by a user").first).to_be_visible()
    operator.keyboard.type("#")
    expect(region(operator, "Console")).to_contain_text("closed: the guest is paused")
    alpha.succeed("blixard vm resume web-0")
    wait_for_state(alpha, "web-0", "running")

with subtest("a removed user is signed out"):
    alpha.succeed("blixard user rm oncall")
    expect(operator.get_by_label("Password")).to_be_visible()
    operator.close()

with subtest("an admin logs in to a guest from another machine"):
    gamma.succeed("blixard user add boss --role admin --out /run/boss.pem")
    remote = "blixard --host 192.168.1.3 --identity /run/boss.pem ssh web-0 hostname"
    assert gamma.succeed(remote, timeout=MAX_WAIT) == "web-0\n"
    expect(region(viewer, "Events")).to_contain_text("boss asked to connect to port 22 of web-0")

with subtest("an operator forces off a guest that ignores the shutdown"):
    operator = visit("night", "operator")
    [deaf, *_] = [add_stand_in_runner(host, "deaf", "qemu", f"trap '' TERM; {FOREVER}", FOREVER) for host in hosts]
    options = {"runners": [deaf], "failover": "manual", "stopTimeoutSeconds": 600, "minHealthySeconds": 0}
    limited["vms"]["legacy"] = manifest(alpha)["vms"]["db"] | options
    # The VM must run on beta, which fails below.
    alpha.succeed("blixard node cordon alpha", "blixard node cordon gamma")
    apply(alpha, limited)
    wait_for_state(alpha, "legacy-0", "running")
    act("vms/legacy-0", "Stop")
    wait_for_state(alpha, "legacy-0", "stopping")
    act("vms/legacy-0", "Force off", plan="legacy-0 (stop)")
    wait_for_state(alpha, "legacy-0", "stopped")
    alpha.wait_until_succeeds("blixard events | grep 'by night: power off legacy-0'", timeout=MAX_WAIT)
    act("vms/legacy-0", "Start")
    wait_for_state(alpha, "legacy-0", "running")
    alpha.succeed("blixard node uncordon alpha", "blixard node uncordon gamma")

with subtest("the impact of losing a host is predicted, and the loss is shown live"):
    card("beta").get_by_role("link", name="beta").click()
    expect(region(viewer, "If this host is lost")).to_contain_text(re.compile("Start elsewhere.*web-0"))
    expect(viewer.get_by_role("figure", name="Memory")).to_contain_text(re.compile(r"used [\d.]+ [MG]iB"))
    photograph(viewer, "host")
    viewer.keyboard.press("o")
    beta.crash()
    expect(card("beta")).to_contain_text(re.compile("unreachable.*web-0 · unknown"))
    photograph(viewer, "lost-host")
    expect(viewer.get_by_role("main")).to_contain_text("3 of 4 VMs running")
    open_view(viewer, "vms/web-0", "web-0")
    expect(region(viewer, "Usage")).to_contain_text("The history may be incomplete. No answer from beta.")
    open_view(viewer, "hosts/gamma", "gamma")
    expect(region(viewer, "If this host is lost")).to_contain_text("The cluster loses quorum")

with subtest("on a phone, an admin follows a notification to the dead host and brings back its VM with manual failover"):
    open_view(operator, "vms/legacy-0", "legacy-0")
    expect(region(operator, "Recovery")).to_contain_text("an admin confirms")
    assert button(operator, "Confirm dead").count() == 0
    phone = browser.page()
    phone.set_viewport_size(PHONE)
    phone.goto(notification("host beta is unreachable")["url"])
    phone.get_by_label("Password").fill(alpha.succeed("sed -n 's/.*Password://p' /run/chief.pem").strip())
    button(phone, "Sign in").click()
    expect(region(phone, "Problems")).to_contain_text("host beta is unreachable")
    expect(button(phone, "Confirm dead")).to_be_in_viewport(ratio=1)
    photograph(phone, "dead-host", "h1")
    phone.set_viewport_size(PHONE)
    phone.route("**/page/plans", lambda route: route.fulfill(status=409, body="beta may hold a lease"), times=1)
    button(phone, "Confirm dead").click()
    dialog = phone.get_by_role("dialog")
    expect(dialog).to_contain_text(re.compile("will run twice.*may hold a lease"))
    dialog.get_by_label("Type beta to confirm").fill("beta")
    expect(button(dialog, "Confirm dead")).to_be_disabled()
    button(dialog, "Plan again").click()
    expect(dialog).to_contain_text(re.compile(r"legacy-0 \(\w+\): .* on (alpha|gamma)"))
    expect(dialog).not_to_contain_text("migrate live")
    dialog.get_by_label("Type beta to confirm").fill("alpha")
    expect(button(dialog, "Confirm dead")).to_be_disabled()
    dialog.get_by_label("Type beta to confirm").fill("beta")
    photograph(phone, "confirm-dead", "dialog")
    phone.set_viewport_size(PHONE)
    assert row(status(alpha)["vms"], "instance", "legacy-0")["node"] == "beta"
    button(dialog, "Confirm dead").click()
    expect(region(phone, "History")).to_contain_text("chief asked to confirm the death of beta")
    phone.get_by_role("link", name="Overview").click()
    expect(phone.get_by_role("main")).to_contain_text("4 of 4 VMs running")
    expect(phone.get_by_role("article", name="beta")).to_contain_text("No VMs")
    assert [is_active(host, "legacy-0") for host in [alpha, gamma]].count(True) == 1
    phone.close()

with subtest("a drain that would leave a VM without capacity shows the plan of the CLI"):
    open_view(operator, "hosts/gamma", "gamma")
    operator.get_by_role("button", name="Drain").click()
    plan = json.loads(alpha.succeed("blixard node drain gamma --dry-run --json"))
    assert plan["down"], plan
    for text in plan["warnings"] + [f"{step['instance']} ({step['action']}): {step['why']}" for step in plan["steps"]]:
        expect(operator.get_by_role("dialog")).to_contain_text(text)
    photograph(operator, "drain-plan", "dialog")

with subtest("an operator reboots a host"):
    beta.start()
    wait_for_cluster(hosts)
    act("hosts/beta", "Reboot", plan="hosts reboot one at a time: beta")
    beta.wait_for_shutdown(MAX_WAIT)
    expect(operator.get_by_role("main")).to_contain_text("Unreachable for")
    assert region(operator, "Recovery").count() == 0
    assert "by night: reboot beta" in alpha.succeed("blixard events")
    operator.close()

with subtest("the web UI reports an unreachable agent and reconnects, even without a quorum"):
    alpha.succeed("systemctl stop blixard")
    expect(viewer.get_by_role("alert")).to_contain_text("Not connected")
    gamma.crash()
    viewer.evaluate("document.documentElement.dataset.version = 'earlier'")
    alpha.succeed("systemctl start blixard")
    expect(viewer.get_by_role("alert")).to_contain_text("alpha has no leader")
    expect(viewer.get_by_role("alert")).to_contain_text("another version of the web UI. Reload this page.")
    assert browser.errors == [], browser.errors
