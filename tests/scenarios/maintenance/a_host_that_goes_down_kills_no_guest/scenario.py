"""A host that shuts down lets each guest shut down first, also those that its drain cannot move."""

import manifests

hosts = [alpha, beta, gamma]
GUEST = "trap 'sleep 3; echo {name} has shut down; exit 0' USR1; echo {name} has started; tail -f /dev/null & wait"
DRAIN_SECONDS = 300


def declared(name, replicas, **options):
    def add_runner(instance):
        run = GUEST.format(name=instance)
        [runner] = {add_stand_in_runner(host, instance, "qemu", run, 'kill -USR1 "$MAINPID"') for host in hosts}
        return runner

    runners = [add_runner(f"{name}-{replica}") for replica in range(replicas)]
    size = {"vcpus": 1, "memoryMiB": 32, "memoryOverheadMiB": 32}
    return {"runners": runners, "system": "x86_64-linux", "hypervisor": "qemu", "kvm": False} | size | options


def host_of(instance, asked):
    return named(hosts, wait_for_state(asked, instance, "running")["node"])


def assert_has_shut_down(host, instance):
    host.succeed(f"journalctl --grep '{instance} has shut down'")


with subtest("the VMs run"):
    manifests.remove(hosts)
    start_all()
    wait_for_cluster(hosts)
    wait_for_leases(alpha)
    # Without a quorum, a guest has only the rest of the lease to shut down. A fence takes new terms only when it is armed.
    wanted = {"version": 1, "cluster": {"lease": "relaxed"}, "vms": {}}
    apply(alpha, wanted)
    for host in hosts:
        host.succeed("systemctl restart blixard-fence.service")
    wait_for("the longer leases", lambda: {(node["lease"], node["epoch"]) for node in status(alpha)["nodes"]},
             lambda seen: seen == {("armed", 2)})

    # No replica of web counts as ready during this scenario, so the budget allows no stop.
    web = declared("web", 2, restart="never", minHealthySeconds=3600, stopTimeoutSeconds=DRAIN_SECONDS - 3)
    vms = wanted["vms"] = {"db": declared("db", 1), "web": web}
    apply(alpha, wanted)
    [leaving, staying] = [host_of(instance, alpha) for instance in ["web-0", "web-1"]]
    kept = process(staying, "web-1")

with subtest("a guest that waits for the budget shuts down once only its stop timeout remains, and then moves"):
    leaving.shutdown()
    assert host_of("web-0", staying) is not leaving
    assert process(staying, "web-1") == kept
    leaving.start()
    assert_has_shut_down(leaving, "web-0")
    # The cluster has learnt of the shutdown when it began, and not only from the guest's exit.
    leaving.succeed("journalctl --output=cat | sed -n '1,/web-0 has shut down/p' | grep 'web-0.*change=stop'")

with subtest("without a quorum, a guest shuts down at once, also one with manual failover that is still booting"):
    wait_for_cluster(hosts)
    last = host_of("db-0", alpha)
    vms["slow"] = declared("slow", 1, failover="manual", notifies=True, host=last.name)
    apply(alpha, wanted)
    last.wait_until_succeeds("journalctl --grep 'slow-0 has started'", timeout=MAX_WAIT)
    for host in hosts:
        if host is not last:
            host.crash()
    last.shutdown()
    last.start()
    assert_has_shut_down(last, "db-0")
    assert_has_shut_down(last, "slow-0")
