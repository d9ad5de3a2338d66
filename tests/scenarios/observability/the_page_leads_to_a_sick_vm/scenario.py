"""In a real browser: finding an unhealthy VM with its reason and log, operator actions, and a live host failure."""

import json
import re

from browser import Browser, expect, photograph

time_limit(400)
hosts = [alpha, beta, gamma]
PAGE = "https://192.168.1.1:7421"
MARKUP = "<img src=x onerror=alert(1)>"
# A runner whose VM exits immediately.
ENDS = (f"printf '#!/bin/sh\\necho \"cannot parse {MARKUP} in aliases\"; exit 3\\n' > bin/microvm-run; "
        "rm -f share/microvm/tap-interfaces")


def visit(name, role):
    identity = alpha.succeed(f"cd /run; blixard user add {name} --role {role} > /dev/null; cat {name}.pem")
    return browser.sign_in(PAGE, identity)


def region(page, name):
    return page.get_by_role("region", name=name, exact=True)


def card(name):
    return viewer.get_by_role("article", name=name)


def act(path, button, to=None, plan=None):
    operator.goto(f"{PAGE}/#/{path}")
    expect(operator.get_by_role("heading", level=1)).to_have_text(path.split("/")[1])
    operator.get_by_role("button", name=button, exact=True).click()
    if to:
        operator.get_by_role("dialog").get_by_role("combobox").select_option(to)
    if plan:
        expect(operator.get_by_role("dialog")).to_contain_text(plan)
    operator.get_by_role("dialog").get_by_role("button", name=button).click()
    expect(operator.get_by_role("dialog")).to_have_count(0)


with subtest("the web UI accepts only a user's password"):
    start_all()
    network.attach_rig()
    browser = Browser()
    wait_for_cluster(hosts)
    declare_anew(hosts)
    for instance in ["web-0", "web-1", "db-0"]:
        wait_for_vm(hosts, instance)
    anonymous = browser.page()
    anonymous.goto("https://192.168.1.2:7421")
    anonymous.get_by_label("Password").fill("gëraten")
    anonymous.keyboard.press("Enter")
    expect(anonymous.get_by_role("alert")).to_contain_text("no user of this cluster has this password")
    anonymous.close()
    viewer, operator = visit("wall", "viewer"), visit("oncall", "operator")
    expect(viewer.locator("#verdict")).to_have_text("Healthy")
    expect(region(viewer, "Host failure")).to_contain_text("The loss of any one host is survived.")

with subtest("the overview shows an unhealthy VM, and one click leads to its reason and its log, which is rendered as text"):
    [ends, *_] = [add_changed_runner(host, manifest(alpha)["vms"]["web"]["runners"][0], ENDS) for host in hosts]
    alpha.succeed(f"blixard vm create mail --runner {ends} --vcpus 1 --memory 256M --no-kvm")
    expect(region(viewer, "Problems")).to_contain_text("times in a row")
    photograph(viewer, "3-hosts")
    region(viewer, "Problems").get_by_role("link", name="mail-0").click()
    expect(region(viewer, "Reason")).to_contain_text("exit status 3")
    expect(viewer.get_by_role("log")).to_contain_text(f"cannot parse {MARKUP} in aliases")
    expect(region(viewer, "History")).to_contain_text("root@alpha: declare mail")
    assert viewer.locator("main img").count() == 0
    photograph(viewer, "unhealthy-vm")

with subtest("a viewer has no buttons, and the agent refuses their requests"):
    assert viewer.get_by_role("main").get_by_role("button").count() == 0
    own = {"authorization": "Bearer " + viewer.evaluate("sessionStorage['blixard-key']")}
    assert viewer.request.post(f"{PAGE}/page/actions", headers=own, data={"action": "drain", "host": "beta"}).status == 403
    assert viewer.request.post(f"{PAGE}/page/actions", headers=own, data={"action": "stop", "vm": "db"}).status == 403
    assert viewer.request.post(f"{PAGE}/page/plans", headers=own, data={"action": "drain", "host": "beta"}).status == 403
    assert viewer.request.get(f"{PAGE}/page/instances/web-0/console", headers=own).status == 403
    alpha.succeed("blixard vm rm mail")

with subtest("a VM is reachable by keyboard alone, through a plain table"):
    viewer.keyboard.press("v")
    expect(viewer.get_by_role("rowheader")).to_have_text(["db-0", "web-0", "web-1"])
    viewer.keyboard.type("/web-1\n")
    expect(viewer.get_by_role("rowheader")).to_have_text(["web-1"])
    for key in ["Tab", "Tab", "Enter"]:
        viewer.keyboard.press(key)
    expect(viewer.get_by_role("heading", level=1)).to_have_text("web-1")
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

with subtest("an operator types into the console of a VM on another host, until the user is removed"):
    wait_for_answer(alpha, "web-0")
    operator.get_by_role("button", name="Open console").click()
    expect(operator.get_by_label("Console input for web-0")).to_be_focused()
    operator.keyboard.type("echo \"<b>$((6 * 7))x")
    operator.keyboard.press("Backspace")
    operator.keyboard.type('</b>"\n')
    expect(region(operator, "Console")).to_contain_text("<b>42</b>")
    expect(operator.get_by_role("log")).to_contain_text("<b>42</b>")
    expect(region(viewer, "Events")).to_contain_text("oncall: open the console of web-0")
    photograph(operator, "console")
    alpha.succeed("blixard user rm oncall")
    expect(operator.get_by_label("Password")).to_be_visible()
    operator.close()

with subtest("an admin logs in to a guest from another machine"):
    gamma.succeed("blixard user add boss --role admin --out /run/boss.pem")
    remote = "blixard --host 192.168.1.3 --identity /run/boss.pem ssh web-0 hostname"
    assert gamma.succeed(remote, timeout=MAX_WAIT) == "web-0\n"
    expect(region(viewer, "Events")).to_contain_text("boss: connect to port 22 of web-0")

with subtest("the impact of losing a host is predicted, and the loss is shown live"):
    card("beta").get_by_role("link", name="beta").click()
    expect(region(viewer, "If this host is lost")).to_contain_text(re.compile("Start elsewhere.*web-0"))
    photograph(viewer, "host")
    viewer.keyboard.press("o")
    beta.crash()
    expect(card("beta")).to_contain_text(re.compile("unreachable.*web-0 · unknown"))
    photograph(viewer, "lost-host")
    expect(card("beta")).to_contain_text("No VMs")
    expect(viewer.get_by_role("main")).to_contain_text("3 of 3 VMs running")
    card("gamma").get_by_role("link", name="gamma").click()
    expect(region(viewer, "If this host is lost")).to_contain_text("The cluster loses quorum")

with subtest("a drain that would leave a VM without capacity shows the plan of the CLI"):
    operator = visit("night", "operator")
    operator.get_by_role("article", name="gamma").get_by_role("link", name="gamma").click()
    operator.get_by_role("button", name="Drain").click()
    plan = json.loads(alpha.succeed("blixard node drain gamma --dry-run --json"))
    assert plan["down"], plan
    for text in plan["warnings"] + [f"{step['instance']} ({step['action']}): {step['why']}" for step in plan["steps"]]:
        expect(operator.get_by_role("dialog")).to_contain_text(text)
    photograph(operator, "drain-plan", "dialog")
    operator.close()

with subtest("the web UI reports an unreachable agent and reconnects, even without a quorum"):
    alpha.succeed("systemctl stop blixard")
    expect(viewer.get_by_role("alert")).to_contain_text("Not connected")
    gamma.crash()
    alpha.succeed("systemctl start blixard")
    expect(viewer.get_by_role("alert")).to_contain_text("alpha has no leader")
    assert browser.errors == []
