"""VMs keep running with a stalled disk, slow or cut links, and restarts on slow disks. The status names the cause.
A VM that has yet to start leaves a disk that hangs."""

import re

from machines.slowness import long_round_trips, prepare_slow_syncs, slow_syncs, use_cubic
from power import DATA_DIR, Disk

servers = [alpha, beta, gamma]


def create(hosts, name, options):
    (runner,) = {add_stand_in_runner(host, name, "qemu", "exec sleep infinity", "kill $MAINPID") for host in hosts}
    size = "--vcpus 1 --memory 16 --memory-overhead 16 --no-kvm"
    hosts[0].succeed(f"blixard vm create {name} --runner {runner} {size} {options}")


def create_on(host, name):
    create([host], name, "--failover automatic")
    host.wait_until_succeeds(f"systemctl is-active blixard-auto@{name}-0", timeout=MAX_WAIT)


def metric(host, name):
    """Returns the largest sample."""
    text = host.succeed("curl --silent --fail http://localhost:7422/metrics")
    return max(map(float, re.findall(rf"^blixard_agent_{name}{{.*}} (\S+)$", text, re.MULTILINE)))


def followed_server():
    entry = delta.succeed("journalctl -u blixard --grep 'following a server' --lines 1 --output json")
    return named(servers, row(status(alpha)["nodes"], "id", int(json.loads(entry)["BLIXARD_PEER"]))["name"])


def lease_deadline(host):
    return int(re.search(r'"deadline":(\d+)', host.succeed("ask-fence /run/blixard/fence.sock '\"Status\"'"))[1])


def wait_for_renewals(host):
    """Waits for two renewals, because the first may have been granted already."""
    seen = set()
    wait_for(f"renewals of {host.name}", lambda: seen.add(lease_deadline(host)) or len(seen), lambda count: count > 2)


def assert_no_suspension():
    for host in machines:
        assert host.succeed("ask-fence /run/blixard/fence.sock '\"LastSuspension\"'").strip() == '{"LastSuspension":null}'
        assert is_active(host, f"on{host.name}-0")


with subtest("each host runs an automatic VM"):
    disks = {host: Disk(host, DATA_DIR) for host in machines}
    config = delta.root / "etc/blixard/config.toml"
    config.write_text(config.read_text().replace("cpus = 2", "cpus = 8"))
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

with subtest("a worker and a follower whose disks hang keep their leases but not their starts, and the leader stays up"):
    lead_from(alpha, servers)
    alpha.succeed("blixard task run --memory 32 --wait -- /bin/sh -c true", timeout=MAX_WAIT)
    create(machines, "first", "--failover automatic --stopped")
    create(machines, "second", "--failover manual --stopped")
    alpha.succeed("blixard node cordon delta", "blixard node uncordon gamma")
    with disks[delta].frozen(), disks[gamma].frozen():
        # Neither host has written anything yet, so each gets a VM. gamma never applies that entry.
        alpha.succeed("blixard vm start first", "blixard node cordon gamma")
        alpha.succeed("blixard node uncordon delta", "blixard vm start second")
        assert wait_for_state(alpha, "second-0", "starting")["node"] == "delta"
        # Each start waits for the disk on a thread of the agent.
        for _ in range(3):
            run_task(alpha, "/bin/sh -c true")
        assert "gamma" in wait_for_problem(alpha, "server-lagging")["message"]
        wait_for_problem(alpha, "redundancy-lost")
        assert "gamma" in alpha.fail("blixard node remove beta --yes 2>&1")
        alpha.succeed("blixard node reboot alpha --yes")
        wait_for("the reason", lambda: status(alpha)["reboots"], lambda seen: "gamma is not following" in seen["reason"])
        assert "delta" in wait_for_problem(alpha, "reconciler-stalled")["message"]
        alpha.succeed("blixard rollout end", "blixard node uncordon alpha", "blixard node uncordon beta")
        assert "disk" in delta.fail("blixard status 2>&1")
        assert "disk of this host" in gamma.fail("blixard explain first 2>&1")
        for name in ("first-0", "second-0"):
            assert wait_for_state(alpha, name, "running")["node"] in ("alpha", "beta")
        assert alpha.succeed("blixard events").count("waits for a disk that hangs") >= 2
    wait_for_cluster(machines, servers=3)
    # The start that has waited on delta now continues, and the observer would see it execute.
    alpha.succeed("blixard node cordon alpha", "blixard node cordon beta")
    alpha.wait_until_succeeds("blixard task run --memory 32 --wait -- /bin/sh -c true", timeout=MAX_WAIT)
    assert not is_active(delta, "second-0") and not is_active(gamma, "first-0")
    assert_no_suspension()

with subtest("a server that is cut off from only the leader keeps its lease, and a fast third server takes over"):
    lead_from(alpha, servers)
    with slow_syncs([gamma], 2000):
        before = status(alpha)["cluster"]
        network.partition(["alpha"], ["beta"])
        wait_for_problem(alpha, "server-lagging")
        for _ in range(3):
            wait_for_renewals(beta)
        assert status(alpha)["cluster"]["term"] == before["term"]
    wait_for("the transfer", lambda: status(gamma)["cluster"], lambda seen: seen and seen["leader"] == "gamma")
    beta.succeed("blixard node uncordon beta")
    wait_for("the notice", lambda: gamma.execute("blixard status")[1], lambda said: "to beta fails" in said)
    assert_no_suspension()

with subtest("a leader whose disk hangs stays if the others cannot reach each other"):
    with disks[gamma].frozen():
        gamma.succeed("systemd-run blixard node cordon beta")
        gamma.wait_until_succeeds("journalctl -u blixard --since=-5s --grep 'disk has stalled'", timeout=MAX_WAIT)
        wait_for_renewals(delta)
    network.heal()
    assert_no_suspension()

with subtest("round trips take 500 ms for longer than a lease"), long_round_trips(machines, 500):
    wait_for("the notice", lambda: alpha.execute("blixard status")[1],
             lambda said: re.search(r"notice link-slow: .* from delta to alpha takes", said))
    assert metric(alpha, "round_trip_seconds") >= 0.5
    assert_no_suspension()

with subtest("the leader and the worker restart on slow disks"), slow_syncs(servers, 700), slow_syncs([delta], 1150):
    leader = named(servers, wait_for_cluster(servers)["leader"])
    delta.succeed("systemctl restart --no-block blixard")
    leader.succeed("systemctl restart blixard")
    assert wait_for_cluster(machines, servers=3)["leader"] != leader.name
    assert_no_suspension()

with subtest("a host with a slow disk becomes a worker, and a server again"):
    # The oldest member remains a server.
    nodes = status(alpha)["nodes"]
    oldest, _, slow = sorted(servers, key=lambda host: row(nodes, "name", host.name)["id"])
    lead_from(oldest, servers)
    with slow_syncs([slow], 400):
        for count in (1, 3):
            apply(oldest, manifest(oldest) | {"cluster": {"servers": count}})
            wait_for_cluster(machines, servers=count)
    assert_no_suspension()

with subtest("a server that is still stopping confirms renewals"):
    lead_from(gamma, servers)
    with disks[alpha].frozen():
        alpha.succeed("systemctl stop --no-block blixard")
        beta.succeed("systemctl stop blixard")
        wait_for_renewals(delta)
