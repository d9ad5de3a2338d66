"""A switch to a system of which every unit is new restarts the agent alone: neither the fence nor any VM, of either policy.

What NixOS's switch-to-configuration does is done here by its rules, to the units as the module writes them.
"""

import switching
from responders import replace_guests

hosts = [alpha, beta, gamma]
replace_guests(hosts)
UNITS = "/etc/systemd/system"
# Of the profile `default`: how long a lease is, and how long everything may take to be dead after that.
LEASE, KILL = 10, 5


def switch(host, old, new):
    """What was left alone."""
    listed = host.succeed("systemctl list-units --plain --no-legend --full --state=active,activating 'blixard*.service'")
    plan = switching.plan([line.split()[0] for line in listed.splitlines()], old, new)
    assert not plan.stop, plan
    # The guest monitor is active for a few seconds after each start of a VM.
    resident = [unit for unit in plan.restart if unit != "blixard-disk-watch.service"]
    assert resident == ["blixard-consoles.service", "blixard-taps.service", "blixard.service"], plan
    for file, text in new.items():
        host.succeed(f"cat > {UNITS}/{file} <<'END'\n{text}\nEND")
    # The first is for a systemd that is new, too.
    host.succeed("systemctl daemon-reexec", "systemctl reset-failed", "systemctl daemon-reload")
    host.succeed(f"systemctl restart {' '.join(plan.restart)}", "systemctl start multi-user.target")
    host.succeed(switching.REPORT_FAILED_UNITS)
    return plan.skip


def lives(host):
    """What must not change: who runs, since when, started how often."""
    properties = "MainPID,NRestarts,ExecMainStartTimestampMonotonic"
    names = ["blixard-fence.service", "blixard-auto@web-0.service", "blixard-vm@db-0.service"]
    return {name: host.succeed(f"systemctl show --property=ActiveState,{properties} {name}") for name in names}


with subtest("an automatic VM and a manual one run on one host"):
    start_all()
    wait_for_cluster(hosts)
    for instance in ["web-0", "db-0"]:
        assert wait_for_vm(hosts, instance) is alpha
    before, answers = lives(alpha), [answer(alpha, instance) for instance in ["web-0", "db-0"]]
    assert all("ActiveState=active" in properties for properties in before.values()), before

with subtest("a switch by which every unit changes leaves the fence and the VMs alone"):
    old = {}
    for file in alpha.succeed(f"cd {UNITS}; ls -d blixard*.service blixard*.slice").split():
        old[file] = alpha.succeed(f"cat {UNITS}/{file}")
    alpha.succeed("mkdir -p /opt/blixard-next/bin", "cp /opt/blixard/bin/blixard /opt/blixard-next/bin/")
    new = {
        file: text.replace("/opt/blixard/", "/opt/blixard-next/").replace("[Service]", "[Service]\nEnvironment=SWITCHED=1")
        for file, text in old.items()
    }
    skipped = switch(alpha, old, new)
    assert set(skipped) >= set(before), skipped

with subtest("the agent is the new one, and everything else as it was"):
    agent = "readlink /proc/$(systemctl show -P MainPID blixard.service)/exe"
    assert "blixard-next" in alpha.succeed(agent)
    wait_for_health(alpha)
    assert lives(alpha) == before
    assert [answer(alpha, instance) for instance in ["web-0", "db-0"]] == answers
    assert "blixard-next" not in alpha.succeed(agent.replace("blixard.service", "blixard-fence.service"))

with subtest("the lease is kept by the new agent: the automatic VM outlives the one that it had"):
    begun = uptime(alpha)
    wait_for("the time of a lease and a kill to pass", lambda: uptime(alpha), lambda now: now > begun + LEASE + KILL)
    assert lives(alpha) == before
    observer.check()

with subtest("an uninstall stops the VMs"):
    listed = alpha.succeed("systemctl list-units --plain --no-legend --full --state=active 'blixard*'")
    removal = switching.plan([line.split()[0] for line in listed.splitlines()], new, {})
    alpha.succeed(f"systemctl stop {' '.join(removal.stop)}")
    alpha.fail("systemctl is-active blixard-auto@web-0 blixard-vm@db-0")
