"""The watchdog device does not expire while systemd cleans up the 100 VMs of a hung fence. The VMs are idle processes."""

import itertools
import re

VMS = 100
TIMEOUT = 3
TRACING = "/sys/kernel/tracing"
IDLE = "tail -s 1000 -f /dev/null"


def running():
    return set(gamma.execute(f"pgrep --exact --full '{IDLE}'")[1].split())


def longest_gap():
    """Returns the longest time for which the running device had no keepalive, from the kernel's trace."""
    events = re.findall(r"([\d.]+): watchdog_(\w+):", gamma.succeed(f"cat {TRACING}/trace"))
    return max(float(until) - float(at) for (at, event), (until, _) in itertools.pairwise(events) if event != "stop")


with subtest("100 VMs run on a host whose watchdog fires on time"):
    gamma.devices.append("i6300esb")
    gamma.kernel_parameters.append("module_blacklist=softdog,iTCO_wdt")
    start_all()
    # The trace must survive a gap that is too long.
    gamma.monitor.execute("set-action", {"watchdog": "none"})
    wait_for_cluster(machines)
    wait_for("an armed fence", gamma.active_watchdogs, lambda seen: seen == {"i6300ESB timer": TIMEOUT})
    runner = add_stand_in_runner(gamma, "idle", "firecracker", f"exec {IDLE}")
    runners = gamma.succeed(f"for k in $(seq {VMS}); do cp -r {runner} /run/idle-$k; done; nix-store --add /run/idle-*")
    spec = {"system": "x86_64-linux", "hypervisor": "firecracker", "kvm": False, "vcpus": 1, "memoryMiB": 64}
    apply(alpha, manifest(alpha) | {"vms": {"idle": spec | {"runners": runners.split()}}})
    all_run = f"[ $(blixard list | grep -c running) = {VMS} ]"
    alpha.wait_until_succeeds(all_run, timeout=3 * MAX_WAIT)
    before = wait_for("all processes", running, lambda seen: len(seen) == VMS)

with subtest("the fence hangs: the VMs die, and the device never reaches its timeout"):
    gamma.succeed(f"echo 1 > {TRACING}/events/watchdog/enable")
    gamma.wait_until_succeeds(f"grep -q watchdog_ping {TRACING}/trace", timeout=MAX_WAIT)
    hung = uptime(gamma)
    gamma.succeed("systemctl kill --signal=STOP blixard-fence.service")
    gamma.wait_until_succeeds(f"grep -q watchdog_set_timeout {TRACING}/trace", timeout=2 * MAX_WAIT)
    gap = longest_gap()
    print(f"    armed again after {uptime(gamma) - hung:.1f} s; the longest gap between keepalives was {gap:.1f} s")
    assert not before & running()
    assert gap < TIMEOUT
