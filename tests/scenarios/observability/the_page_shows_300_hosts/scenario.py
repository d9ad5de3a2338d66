"""The web UI of `blixard web` with 300 hosts and 1,000 VMs: its link, its transfer size, and what it highlights.

Six hosts are complete agents, and the others are simulated. tests/measure/page.py measures it with 300 complete agents.
"""

import re

from browser import Browser, expect, photograph, weigh
from machines.large_cluster import Crowd

time_limit(400)
# Opens status streams, as further windows would, until one fails. Returns their number and the error.
OPEN_STREAMS = """async () => {
  const { objects, openStatusStream } = await import("./agent.js");
  window.streams = new AbortController();
  setTimeout(() => streams.abort(), 60000);
  for (let opened = 0; ; opened++) {
    try {
      await objects(await openStatusStream(streams.signal)).next();
    } catch (error) {
      return [opened, error.message];
    }
  }
}"""

with subtest("no request waits behind streams, and a stream beyond the limit is refused until another closes"):
    crowd = Crowd(6)
    browser, link = Browser(), crowd.link()
    page = browser.page()
    page.goto(link)
    expect(page.get_by_role("heading", level=1)).to_have_text("Overview")
    sockets = []
    page.on("websocket", lambda socket: sockets.append(socket.url))
    opened, refusal = page.evaluate(OPEN_STREAMS)
    assert opened == 23 and "allows 24 per user" in refusal, (opened, refusal)
    assert page.evaluate("async () => (await (await import('./agent.js')).request('tasks')).json()") == []
    assert page.request.get(sockets[0].replace("ws:", "http:")).status == 404
    window = page.context.new_page()
    window.goto(link.split("#")[0] + "#/tasks")
    expect(window.get_by_role("alert")).to_contain_text("too many open windows")
    page.evaluate("streams.abort()")
    expect(window.get_by_role("heading", level=1)).to_have_text("Tasks")
    page.context.close()

with subtest("300 hosts run 1,000 VMs"):
    crowd.simulate(300)
    crowd.declare(1000)

with subtest("the overview loads them all in 100 kB, also on a worker"):
    link = crowd.link(host=3)
    page = browser.page()
    weight = weigh(page)
    page.goto(link)
    expect(page.get_by_role("main")).to_contain_text("1000 of 1000 VMs running")
    expect(page.locator(".tile")).to_have_count(300)
    assert 20_000 < weight() <= 100_000, weight()

with subtest("the link works once, and the port gives no access without it"):
    second = browser.page()
    second.goto(link)
    expect(second.get_by_role("alert")).to_contain_text("this link was already used")
    for path, refused in [("page/live", 401), ("page/actions", 401), ("blixard.api.v1.Api/Status", 404)]:
        assert second.request.post(link.split("#")[0] + path).status == refused, path
    second.close()
    page.goto("about:blank")
    page.goto(link)
    expect(page.locator("#verdict")).to_have_text("Healthy")

with subtest("an unreachable host is highlighted, with the drain and the update that wait for it"):
    [stuck, *_] = [vm for vm in crowd.status()["vms"] if vm["node"] == "host-006"]
    [sibling, *_] = [vm for vm in crowd.status()["vms"] if vm["name"] == stuck["name"] and vm != stuck]
    crowd.processes[-1].kill()
    expect(page.get_by_role("article", name="host-006")).to_contain_text("unreachable")
    crowd.run("node", "drain", sibling["node"], "--no-wait")
    declared = json.loads((crowd.folder / "manifest.json").read_text())
    changed = declared["vms"][stuck["name"]]
    changed["runners"] = [f"{runner}-next" for runner in changed["runners"]]
    (scratch / "changed.json").write_text(json.dumps(declared))
    crowd.run("apply", str(scratch / "changed.json"))
    progress = page.get_by_role("region", name="In progress")
    expect(progress).to_contain_text(
        re.compile(f"{sibling['node']} is being drained.*for {stuck['instance']} to become ready")
    )
    expect(progress).to_contain_text(f"{stuck['name']} is being updated")
    photograph(page, "300-hosts", subject=".tiles")

with subtest("a VM that fits nowhere has a short reason, and the filter finds it"):
    crowd.run("vm", "create", "huge", "--runner", f"{stuck['runner']}-huge", "--vcpus", "1", "--memory", "1G",
              "--disk", "0", "--no-kvm", "--label", "gpu=any")
    assert row(crowd.status()["vms"], "name", "huge")["reason"].endswith(" · and 290 more")
    page.keyboard.press("v")
    expect(page.get_by_role("main")).to_contain_text("Showing 500 of 1001")
    photograph(page, "table")
    page.keyboard.type("/pending")
    expect(page.get_by_role("rowheader")).to_have_text(["huge-0"])
    page.get_by_role("link", name="huge-0").click()
    expect(page.get_by_role("region", name="Reason")).to_contain_text("and 290 more: has no label gpu")
    assert browser.errors == []
