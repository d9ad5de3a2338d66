"""A switch to a system of which every unit is new restarts the agent alone: neither the fence nor any VM, of either policy.

What NixOS's switch-to-configuration does is done here by its rules, to the units as the module writes them.
"""

from nixos import switching
from guests.responders import replace_guests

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

with subtest("a rollback to a release without blixard-disable.service stops nothing"):
    earlier = {file: text for file, text in new.items() if file != "blixard-disable.service"}
    assert switching.plan(["blixard-disable.service", "blixard-addresses.service"], new, earlier).stop == []

with subtest("a stop or restart of a helper unit stops no VM, and an uninstall still finds its units"):
    # An earlier switch has left its lock file.
    alpha.succeed(switching.locked("true"))
    for name in ["addresses", "addresses.target", "disable", "drain", "relay-shutdown"]:
        for verb in ["restart", "stop"]:
            alpha.succeed(f"systemctl {verb} blixard-{name}", "systemctl is-active blixard-relay.socket")
            assert lives(alpha) == before, (verb, name)
    for name in ["addresses", "disable"]:
        alpha.wait_until_succeeds(f"systemctl is-active blixard-{name}", timeout=MAX_WAIT)

with subtest("nor does a restart during a switch"):
    alpha.succeed(switching.locked("systemctl restart blixard-addresses"))
    assert lives(alpha) == before

with subtest("an uninstall shuts each guest down, also one that outlasts the lease, and starts none again"):
    for name, failover, seconds in [("slow", "automatic", LEASE + 3), ("quick", "automatic", 0), ("manual", "manual", 0)]:
        shut_down = f'trap "" TERM; sleep {seconds}; echo off >> state; exit 0'
        run = f"echo running >> state; trap '{shut_down}' TERM; tail -f /dev/null & wait"
        runner = add_stand_in_runner(alpha, name, "qemu", run, 'kill "$MAINPID"')
        size = "--vcpus 1 --memory 16 --memory-overhead 16 --no-kvm --restart never"
        alpha.succeed(f"blixard vm create {name} --runner {runner} {size} --label rack=1 --failover {failover}")
        alpha.wait_for_file(f"/var/lib/blixard/vms/{name}-0/state", timeout=MAX_WAIT)

    ACTIVE = "systemctl list-units --plain --no-legend --full --state=active 'blixard*' | cut -d' ' -f1"
    installed = {file: alpha.succeed(f"cat {UNITS}/{file}")
                 for file in alpha.succeed(f"cd {UNITS}; ls -d blixard*.service blixard*.slice blixard*.socket blixard*.target").split()}
    removal = switching.plan(alpha.succeed(ACTIVE).split(), installed, {})
    # A switch has no order. In the worst, everything else has stopped before the guests begin to.
    for name in sorted(removal.stop, key=lambda name: name == "blixard-addresses.service"):
        alpha.succeed(switching.locked(f"systemctl stop {name}"), timeout=MAX_WAIT)

    states = {name: alpha.succeed(f"cat /var/lib/blixard/vms/{name}-0/state").split() for name in ["slow", "quick", "manual"]}
    assert all(state == ["running", "off"] for state in states.values()), states
    assert set(alpha.succeed(ACTIVE).split()) <= {"blixard.slice"}, alpha.succeed(ACTIVE)
    alpha.succeed(switching.REPORT_FAILED_UNITS)

with subtest("VMs start again once Blixard is enabled again, whatever their restart policy"):
    alpha.succeed("systemctl start sockets.target multi-user.target")
    wait_for_state(beta, "slow-0", "running")
    for name in ["blixard-auto@slow-0", "blixard-auto@quick-0", "blixard-vm@manual-0", "blixard-disable"]:
        alpha.wait_until_succeeds(f"systemctl is-active {name}", timeout=MAX_WAIT)
