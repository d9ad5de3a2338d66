"""The fence and systemd hang while the guest keeps running. Only iTCO, which counts down twice, can stop the guest."""

with subtest("a VM runs on a follower whose only watchdog is iTCO"):
    for host in machines:
        host.kernel_parameters.append("module_blacklist=softdog")
    start_all()
    wait_for_cluster(machines)
    old = wait_for_vm(machines, "web-0")
    others = [host for host in machines if host is not old]
    assert old.active_watchdogs() == {"iTCO_wdt": 3}
    # An election would delay the failover. An agent hands the leadership over when it stops.
    if status(alpha)["cluster"]["leader"] == old.name:
        old.succeed("systemctl restart blixard.service")
    assert wait_for_cluster(machines)["leader"] != old.name

with subtest("the host hangs shortly before its lease expires, and is reset before the VM starts elsewhere"):
    network.partition([old.name], [host.name for host in others])
    partitioned = uptime(old)
    wait_for("the lease to be nearly over", lambda: uptime(old), lambda now: now > partitioned + 6.5)
    old.succeed("echo 1 | tee /sys/fs/cgroup/{init.scope,system.slice/blixard-fence.service}/cgroup.freeze")
    reset = old.wait_for_hardware_reset()
    wait_for_vm(others, "web-0")
    before, after = heartbeats.runs("web-0")
    assert reset - before.end < 2 * SLOWDOWN, "something other than the reset has stopped the guest"
    print(f"    the VM started {(after.begin - reset) / SLOWDOWN:.1f} s after the reset")
    assert reset < after.begin
