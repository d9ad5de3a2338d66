"""The units' sandbox lets a KVM guest use a macvtap and vsock. The guest accepts SSH only over vsock."""

with subtest("the guest answers on its macvtap"):
    start_all()
    wait_for_cluster(machines)
    boot = wait_for_answer(alpha, "db-0")
    assert "macvtap mode bridge" in alpha.succeed("ip -details link show vm-db-0")

with subtest("a command runs in it over vsock"):
    assert alpha.succeed("blixard ssh db-0 -- cat /www/index.html", timeout=60) == boot

with subtest("it shuts down on request, and its macvtap is deleted"):
    alpha.succeed("blixard vm stop db", timeout=60)
    wait_for_state(alpha, "db-0", "stopped")
    assert "guest stopping" in alpha.succeed("journalctl --no-pager")
    alpha.fail("ip link show vm-db-0")
