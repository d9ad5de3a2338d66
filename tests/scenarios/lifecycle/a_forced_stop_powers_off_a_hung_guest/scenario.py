"""`vm stop --force` kills a guest that ignores its shutdown request, from any host, also while an ordinary stop hangs.

Three servers are needed for automatic failover, whose units the fence controls.
"""

hosts = [alpha, beta, gamma]
# Like QEMU, the hypervisor exits with 0 on SIGTERM.
RUN = "trap 'exit 0' TERM; tail -f /dev/null & wait"

with subtest("the cluster forms"):
    start_all()
    wait_for_cluster(hosts)
    wait_for("all leases", lambda: status(alpha)["nodes"], lambda nodes: all(node["lease"] == "armed" for node in nodes))

for failover, template in [("automatic", "auto"), ("manual", "vm")]:
    with subtest(f"a VM with {failover} failover is killed, and stays stopped"):
        name, instance, service = failover, f"{failover}-0", f"blixard-{template}@{failover}-0.service"
        options = f"--memory 32M --memory-overhead 32M --no-kvm --failover {failover} --stop-timeout 1h --stopped"
        (runner,) = {add_stand_in_runner(host, name, "qemu", RUN, shutdown="true") for host in hosts}
        alpha.succeed(f"blixard vm create {name} --runner {runner} --vcpus 1 {options}")
        for is_hanging in [False, True]:
            alpha.succeed(f"blixard vm start {name} --wait", timeout=MAX_WAIT)
            host = named(hosts, wait_for_state(alpha, instance, "running")["node"])
            other = next(it for it in hosts if it is not host)
            pid = host.get_unit_property(service, "MainPID")
            assert pid != "0", service
            if is_hanging:
                assert "timed out" in other.fail(f"blixard vm stop {name} --wait --timeout 2s 2>&1")
            assert f"{name} is stopped" in other.succeed(f"blixard vm stop {name} --force", timeout=MAX_WAIT)
            host.succeed(f"test ! -e /proc/{pid}", f"test ! -e /run/blixard/vms/{instance}.json")
            assert host.get_unit_property(service, "ActiveState") == "inactive"
            assert wait_for_state(alpha, instance, "stopped")["lastExit"] == "killed"
        kinds = [json.loads(line)["kind"] for line in alpha.succeed(f"blixard events --vm {name} --json").splitlines()]
        assert "restarted" not in kinds, kinds
        alpha.wait_until_succeeds(f"blixard events | grep 'power off {instance}'", timeout=MAX_WAIT)
