"""A host that cannot reach its NFS server is reset by iTCO before its VM starts elsewhere, even if its fence crashes."""

with subtest("a database on NFS runs on a follower whose only watchdog is iTCO"):
    for host in machines:
        host.kernel_parameters.append("module_blacklist=softdog")
    start_all()
    alpha.succeed(
        "install -d -o blixard-vm -g kvm /srv/blixard",
        "echo '/srv 192.168.1.0/24(rw,sync,no_subtree_check,fsid=0)' > /etc/exports",
        "systemctl start nfs-server.service",
    )
    wait_for_cluster(machines)
    for host in (beta, gamma):
        host.succeed("mount --mkdir -t nfs4 -o hard 192.168.1.1:/ /mnt/vms")
    old = wait_for_vm(machines, "vault-0")
    others = [host for host in machines if host is not old]
    assert old.active_watchdogs() == {"iTCO_wdt": 3}
    # An election would delay the failover. An agent hands the leadership over when it stops.
    if status(alpha)["cluster"]["leader"] == old.name:
        old.succeed("systemctl restart blixard.service")
    assert wait_for_cluster(machines)["leader"] != old.name
    sql(alpha, "vault-0", "CREATE TABLE orders (id INTEGER); INSERT INTO orders VALUES (42)")

with subtest("the host is reset before the VM starts elsewhere"):
    fence = old.get_unit_property("blixard-fence.service", "MainPID")
    network.partition([old.name], [host.name for host in others])
    wait_for("the lease to expire", lambda: old.get_unit_property("blixard-fence.service", "StatusText"),
             lambda text: text.startswith("killing"))
    # The kernel restarts the device's timer when the fence dies.
    expired = uptime(old)
    wait_for("the reset to be near", lambda: uptime(old), lambda now: now > expired + 4)
    old.succeed(f"kill -KILL {fence}")
    reset = old.wait_for_hardware_reset()
    started = wait_for("the next start", lambda: [run.begin for run in heartbeats.runs("vault-0")[1:]], bool)[0]
    print(f"    the VM started {(started - reset) / SLOWDOWN:.1f} s after the reset")
    assert reset < started

with subtest("the database has its row"):
    wait_for_vm(others, "vault-0")
    assert sql(alpha, "vault-0", "SELECT id FROM orders") == "42"
