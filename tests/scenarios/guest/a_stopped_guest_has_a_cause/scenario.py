"""Status and events say why a guest stopped, restart policies and timeouts apply, and a pause leaves the clock right.

`web` is a real guest under QEMU. The other runners are scripts that behave as their hypervisors are documented to.
"""

IDLE = "exec tail -f /dev/null"
# As QEMU, which exits with 0 on SIGTERM.
IDLE_QEMU = "trap 'exit 0' TERM; tail -f /dev/null & wait"
HALT = "[    1.500000] reboot: System halted"
PANIC = "echo '[    1.500000] Kernel panic - not syncing: test'"
PIN = "/usr/bin/taskset -p $(/usr/bin/taskset -p $$ | cut -d: -f2) $$"
PERL = "/usr/bin/perl -MIO::Socket::UNIX -e"
LISTEN = f"umask 077; exec {PERL} '$socket = IO::Socket::UNIX->new(Local => q(notify.vsock), Listen => 1); <STDIN>'"
# As with microvm.nix, the sender is a child process that exits immediately.
NOTIFY = f"{PERL} 'IO::Socket::UNIX->new(Type => SOCK_DGRAM, Peer => $ENV{{NOTIFY_SOCKET}})->send(q(READY=1))'"
# Name: hypervisor, microvm-run, microvm-shutdown, and the VM's options.
STAND_INS = {
    "halts": ("firecracker", f"read -r line; echo '{HALT}'; {IDLE}", None, {"restart": "on-failure"}),
    "quotes": ("firecracker", f"echo 'old-log[7]: {HALT}'; {IDLE}", None, {}),
    "resets": ("cloud-hypervisor", f"{PANIC}; echo '[    0.000000] Linux version 6'; {IDLE}", None, {"restart": "never"}),
    "vsock": ("cloud-hypervisor", f"{NOTIFY}; {LISTEN}", None, {"notifies": True}),
    "hog": ("qemu", "exec /usr/bin/awk 'BEGIN { text = \"x\"; while (1) text = text text }'", None, {"restart": "never"}),
    "deaf": ("qemu", IDLE_QEMU, "true", {}),
    "mute": ("kvmtool", IDLE_QEMU, None, {}),
    "late": ("qemu", IDLE, None, {"notifies": True, "startTimeoutSeconds": 1, "restart": "never"}),
    "checked": ("qemu", IDLE, None, {"notifies": True, "startTimeoutSeconds": 10, "ready": "tcp://127.0.0.1:7420"}),
    "pinned": ("qemu", f"{PIN} && {IDLE}", None, {"restart": "never"}),
}


def events(vm: str) -> list[tuple[str, str]]:
    found = map(json.loads, alpha.succeed(f"blixard events --vm {vm} --json").splitlines())
    return [(event["kind"], event["reason"]) for event in found]


def expect(vm: str, state: str, code: str, reason: str, kind: str) -> None:
    """The VM comes to rest for this cause, without a restart."""
    seen = wait_for_state(alpha, f"{vm}-0", state)
    assert (seen["lastExit"], seen["restarts"]) == (code, 0) and reason in seen["reason"], seen
    assert events(vm)[-1] == (kind, reason) and "restarted" not in dict(events(vm)), events(vm)


with subtest("the VMs are declared"):
    start_all()
    wait_for_cluster([alpha])
    wait_for_vm([alpha], "web-0")
    wanted = manifest(alpha)
    small = {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "memoryOverheadMiB": 32}
    for name, (hypervisor, run, shutdown, options) in STAND_INS.items():
        runner = add_stand_in_runner(alpha, name, hypervisor, run, shutdown)
        wanted["vms"][name] = small | {"kvm": False} | options | {"runners": [runner]}
    apply(alpha, wanted)

with subtest("a pause uses QEMU's monitor, and the guest's clock is set after it"):
    pid = alpha.get_unit_property(unit(alpha, "web-0"), "MainPID")
    alpha.wait_until_succeeds("blixard ssh web -- date -u -s @1000000000", timeout=MAX_WAIT)
    alpha.succeed("blixard vm pause web-0", f"! grep 'State:.T' /proc/{pid}/status")
    assert not answer(alpha, "web-0")
    paused_at = int(alpha.succeed("date +%s"))
    alpha.succeed("blixard vm resume web-0")
    guest_clock = "blixard ssh web date +%s"
    wait_for("the clock", lambda: alpha.succeed(guest_clock, timeout=MAX_WAIT), lambda now: int(now) >= paused_at)

with subtest("each VM that stops by itself has its cause"):
    expect("resets", "failed", "kernel-panic", "kernel panic", "ended")
    expect("hog", "failed", "out-of-memory", "out of memory", "ended")
    expect("late", "failed", "start-timeout", "killed after the start timeout", "ended")

with subtest("the console service restarts just after a guest has halted"):
    wait_for_state(alpha, "halts-0", "running")
    alpha.succeed("echo | blixard console halts-0 > /dev/null")
    alpha.wait_until_succeeds("blixard logs halts | grep 'System halted'", timeout=MAX_WAIT)
    alpha.succeed("systemctl restart blixard-consoles")

with subtest("on-failure restarts after a kernel panic, and not after a halt"):
    before = wait_for_answer(alpha, "web-0")
    alpha.succeed("echo 'echo c > /proc/sysrq-trigger' | blixard console web-0 > /dev/null")
    wait_for("a new boot", lambda: answer(alpha, "web-0"), lambda text: "web-0" in text and text != before)
    wait_for("the event", lambda: events("web"), lambda seen: ("restarted", "kernel panic (restart 1)") in seen)
    expect("halts", "stopped", "shutdown", "clean shutdown", "ended")

with subtest("guests that notify, pass their check, quote a halt message or pin their CPUs keep running"):
    for name in ["vsock", "checked", "quotes", "pinned"]:
        assert wait_for_state(alpha, f"{name}-0", "running")["restarts"] == 0, events(name)
    assert "no boot notification" in alpha.get_unit_property(unit(alpha, "checked-0"), "StatusText")

with subtest("root without capabilities, as the agent is, can connect to cloud-hypervisor's vsock"):
    work_dir = "/var/lib/blixard/vms/vsock-0"
    connect = f"{PERL} 'IO::Socket::UNIX->new(Peer => q({work_dir}/notify.vsock)) or die $!'"
    alpha.wait_until_succeeds(f"setpriv --bounding-set=-all --groups=$(stat -c %g {work_dir}) {connect}", timeout=MAX_WAIT)

with subtest("without ACLs, the agent can connect too, and another member of the group kvm cannot"):
    alpha.succeed(f"mount -t ramfs -o mode=750 none {work_dir}", "systemctl restart blixard-vm@vsock-0")
    alpha.wait_until_succeeds(f"setpriv --bounding-set=-all --regid=blixard --groups=blixard-vm {connect}", timeout=MAX_WAIT)
    assert "Permission denied" in alpha.fail(f"setpriv --reuid=nobody --regid=kvm --clear-groups {connect} 2>&1")

with subtest("a new stop timeout applies without a restart, and a forced stop does not read as a clean one"):
    run = process(alpha, "deaf-0")
    wanted["vms"]["deaf"]["stopTimeoutSeconds"] = 1
    apply(alpha, wanted)
    alpha.wait_until_succeeds("grep '\"stop_timeout_seconds\":1' /run/blixard/vms/deaf-0.json", timeout=MAX_WAIT)
    assert process(alpha, "deaf-0") == run
    alpha.succeed("blixard vm stop deaf", "blixard vm stop mute")
    expect("deaf", "stopped", "stop-timeout", "killed after the stop timeout", "stopped")
    expect("mute", "stopped", "no-shutdown-request", "killed because no shutdown request could be sent", "stopped")

with subtest("a NixOS guest that ignores the power button, as in emergency mode, is shut down by Ctrl-Alt-Del"):
    wait_for_answer(alpha, "web-0")
    alpha.succeed("blixard ssh web rm /etc/acpi/PWRF/00000080", "blixard vm stop web", timeout=MAX_WAIT)
    assert wait_for_state(alpha, "web-0", "stopped")["lastExit"] == "shutdown"
    alpha.succeed("blixard vm start web")

with subtest("a paused guest of another system, whose script sends nothing, is shut down by the power button"):
    before = wait_for_answer(alpha, "web-0")
    no_keys = "printf '#!/bin/sh\\n' > bin/microvm-shutdown && sed -i 's/ init=/ system=/' bin/microvm-run"
    wanted["vms"]["web"]["runners"] = [add_changed_runner(alpha, wanted["vms"]["web"]["runners"][0], no_keys)]
    apply(alpha, wanted)
    wait_for("a new boot", lambda: answer(alpha, "web-0"), lambda text: "web-0" in text and text != before)
    wait_for_state(alpha, "web-0", "running")
    alpha.succeed("blixard vm pause web-0", "blixard vm stop web")
    assert wait_for_state(alpha, "web-0", "stopped")["lastExit"] == "shutdown"

with subtest("a microVM task has its job's exit status, and fails if its kernel panics"):
    job = add_stand_in_runner(alpha, "job", "qemu", "echo working; echo blixard-job exited 3 > job-status.disk")
    code, output = alpha.execute(f"blixard task run --memory 64M --wait -- {job}", timeout=MAX_WAIT)
    assert code == 3 and "working" in output, (code, output)
    panics = run_task(alpha, add_stand_in_runner(alpha, "panics", "qemu", PANIC))
    assert wait_for_state_of_task(alpha, panics, "failed")["exit"] == "kernel panic"
