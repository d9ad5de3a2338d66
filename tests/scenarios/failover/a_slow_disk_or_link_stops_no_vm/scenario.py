"""VMs keep running with a stalled disk, long round trips, and a restart on slow disks. The status names the cause."""

import re

from power import DATA_DIR, Disk
from slowness import long_round_trips, prepare_slow_syncs, slow_syncs, use_cubic

servers = [alpha, beta, gamma]


def create_on(host, name):
    runner = add_stand_in_runner(host, name, "qemu", "exec sleep infinity", "kill $MAINPID")
    size = "--vcpus 1 --memory 16 --memory-overhead 16 --no-kvm"
    host.succeed(f"blixard vm create {name} --runner {runner} {size} --failover automatic")
    host.wait_until_succeeds(f"systemctl is-active blixard-auto@{name}-0", timeout=MAX_WAIT)


def metric(host, name):
    """Returns the largest sample."""
    text = host.succeed("curl --silent --fail http://localhost:7422/metrics")
    return max(map(float, re.findall(rf"^blixard_agent_{name}{{.*}} (\S+)$", text, re.MULTILINE)))


def followed_server():
    entry = delta.succeed("journalctl -u blixard --grep 'following a server' --lines 1 --output json")
    return named(servers, row(status(alpha)["nodes"], "id", int(json.loads(entry)["BLIXARD_PEER"]))["name"])


def assert_no_suspension():
    for host in machines:
        assert host.succeed("ask-fence /run/blixard/fence.sock '\"LastSuspension\"'").strip() == '{"LastSuspension":null}'
        assert is_active(host, f"on{host.name}-0")


with subtest("each host runs an automatic VM"):
    disks = {host: Disk(host, DATA_DIR) for host in servers}
    prepare_slow_syncs(machines)
    for host in machines:
        host.binds.append((example("ask_fence"), "/usr/local/bin/ask-fence"))
        host.start()
        use_cubic(host)
    wait_for_cluster(machines, servers=3)
    wait_for_leases(alpha)
    alpha.succeed(*(f"blixard node cordon {host.name}" for host in machines))
    for host in machines:
        alpha.succeed(f"blixard node uncordon {host.name}")
        create_on(host, f"on{host.name}")
        alpha.succeed(f"blixard node cordon {host.name}")

with subtest("a leader whose disk hangs gives way, and its worker follows another server"):
    stalled = followed_server()
    healthy = next(host for host in servers if host is not stalled)
    lead_from(stalled, servers)
    with disks[stalled].frozen():
        healthy.succeed("blixard node uncordon delta")
        notice = wait_for_problem(healthy, "disk-slow")
        assert notice["severity"] == "notice" and f"disk of {stalled.name}" in notice["message"], notice
        assert "disk" in wait_for_problem(healthy, "server-lagging")["hint"]
        create_on(delta, "late")
        assert metric(stalled, "wal_sync_pending_seconds") > 2
    assert wait_for_cluster(machines, servers=3)["leader"] != stalled.name
    assert_no_suspension()

with subtest("round trips take 500 ms for longer than a lease"), long_round_trips(machines, 500):
    assert wait_for_problem(alpha, "link-slow")["severity"] == "notice"
    assert metric(alpha, "round_trip_seconds") >= 0.5
    assert_no_suspension()

with subtest("the leader and the worker restart on slow disks"), slow_syncs(servers, 700), slow_syncs([delta], 1150):
    leader = named(servers, wait_for_cluster(servers)["leader"])
    delta.succeed("systemctl restart --no-block blixard")
    leader.succeed("systemctl restart blixard")
    assert wait_for_cluster(machines, servers=3)["leader"] != leader.name
    assert_no_suspension()
