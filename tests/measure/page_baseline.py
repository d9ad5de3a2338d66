"""Compares the web UI's time to first render with that of the agent in BLIXARD_BASELINE_BIN, with 300 hosts and 1,000 VMs.

Both agents are workers of one cluster of mostly simulated hosts, and their page loads alternate. Without a baseline, the
agent is compared with itself, which shows the noise.
"""

import os
import statistics
import subprocess

from browser import Browser, expect
from machines.large_cluster import Crowd, name

time_limit(900)
HOSTS = 300
ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "15"))
# A timer runs after the frame in which the page changes.
WATCH = """
    new MutationObserver(() => {
      if (document.querySelector(".tile")) setTimeout(() => window.firstView ??= performance.now());
    }).observe(document, { subtree: true, childList: true });
"""


class MixedCrowd(Crowd):
    def add_agent(self, program, number):
        # An agent requires systemd, so it uses that of an idle host. No VM is placed on it.
        bus = {"DBUS_SYSTEM_BUS_ADDRESS": f"unix:path={alpha.path('/run/dbus/system_bus_socket')}", "BLIXARD_LOG": "error"}
        subprocess.Popen([program, "agent", "--config", self._configure(number)], env=bus)
        wait_for(name(number), self.status, lambda seen: row(seen["nodes"], "name", name(number)).get("alive"))


def first_render_ms(host):
    page = browser.page()
    page.add_init_script(WATCH)
    link = crowd.link(host)
    page.wait_for_timeout(2500)  # a new browser window uses both CPUs for a second or two
    page.goto(link)
    page.wait_for_timeout(1500)  # Playwright's polling would use a CPU
    expect(page.locator(".tile")).to_have_count(HOSTS)
    elapsed = page.wait_for_function("window.firstView").json_value()
    page.context.close()
    return elapsed


alpha.start()
alpha.wait_for_unit("dbus.socket")
alpha.succeed("systemctl mask --runtime --now blixard")
crowd = MixedCrowd(6)
crowd.simulate(HOSTS - 2)
crowd.declare(1000)
[own, *_] = crowd.command()
hosts = {"baseline": HOSTS - 2, "this agent": HOSTS - 1}
crowd.add_agent(os.environ.get("BLIXARD_BASELINE_BIN", own), hosts["baseline"])
crowd.add_agent(own, hosts["this agent"])

browser = Browser()
times = {label: [] for label in hosts}
for _ in range(ROUNDS):
    for label, host in hosts.items():
        times[label].append(first_render_ms(host))
medians = {label: statistics.median(values) for label, values in times.items()}
for label, values in times.items():
    print(f"  {label}: {medians[label]:.0f} ms (n = {len(values)}, range {min(values):.0f}-{max(values):.0f} ms)")
percent = 100 * medians["this agent"] / medians["baseline"]
report.at_most("median time to first render, in % of the baseline's", [percent], 125, 100)
