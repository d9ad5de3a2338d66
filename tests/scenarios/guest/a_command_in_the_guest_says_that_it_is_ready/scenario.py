"""A host runs a readiness command in its guest, and discovers the guest's address itself."""


def web():
    return row(status(alpha)["vms"], "instance", "web-0")


with subtest("a VM stays in starting while its command fails, and the reason is reported"):
    start_all()
    wait_for_cluster([alpha])
    failed = "exec:test -e /run-here failed with exit status 1"
    seen = wait_for("the exit status", web, lambda vm: failed in (vm.get("reason") or ""))
    assert seen["state"] == "starting", seen

with subtest("the VM is running once its command succeeds"):
    alpha.succeed("blixard ssh web touch /run-here", timeout=MAX_WAIT)
    wait_for_state(alpha, "web-0", "running")
    wait_for_health(alpha)

with subtest("all checks share one connection"):
    alpha.succeed("blixard ssh web 'rm /run-here'", timeout=MAX_WAIT)
    connections = "ss --no-header --tcp --numeric state established dport = :22 | awk '{print $3}'"
    [shared] = wait_for("one connection", lambda: alpha.succeed(connections).split(), lambda seen: len(seen) == 1)
    wait_for_state(alpha, "web-0", "unready")
    assert alpha.succeed(connections).split() == [shared]

with subtest("the key changes with each start"):
    key = "cat /run/blixard/vms/web-0.login"
    before = alpha.succeed(key)
    alpha.succeed("systemd-run blixard vm restart web-0")  # it waits until the VM runs
    wait_for("another key", lambda: alpha.execute(key)[1], lambda now: now not in ("", before))
    alpha.wait_until_succeeds("blixard ssh web touch /run-here", timeout=MAX_WAIT)
    wait_for_health(alpha)
