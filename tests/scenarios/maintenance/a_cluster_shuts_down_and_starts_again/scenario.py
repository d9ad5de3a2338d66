"""`cluster shutdown` stops the guests in order and powers all hosts off. The next power-on starts everything again."""

hosts = [alpha, beta, gamma, delta]
instances = ["db-0", "shop-0", "web-0"]


def start_cluster():
    start_all()
    wait_for_cluster(hosts, servers=3)
    for instance in instances:
        wait_for_vm(hosts, instance)
    wait_until_in_sync(hosts, "shop-0")
    wait_for_health(alpha)


with subtest("a database has a row, and a dry run changes nothing"):
    start_cluster()
    sql(alpha, "shop-0", "CREATE TABLE orders (id INTEGER); INSERT INTO orders VALUES (7)")
    assert "4 hosts will power off" in delta.succeed("blixard cluster shutdown --dry-run 2>&1")
    assert "not shutting down" in alpha.fail("blixard cluster shutdown --cancel 2>&1")
    assert status(alpha)["healthy"]

with subtest("the guests shut down in the reverse of their start order, none moves, and the hosts power off"):
    lives = [life for life in observer.lives if life.end is None]
    started = len(observer.lives)
    assert "all guests have stopped" in delta.succeed("blixard cluster shutdown --yes", timeout=MAX_WAIT)
    for host in hosts:
        host.wait_for_shutdown()
    assert [life.instance for life in sorted(lives, key=lambda life: life.end)] == ["shop-0", "web-0", "db-0"], lives
    assert len(observer.lives) == started

with subtest("everything starts again with the hosts"):
    start_cluster()
    assert sql(alpha, "shop-0", "SELECT id FROM orders") == "7"
    shown = status(alpha)
    assert shown["shutdown"] is None and {node["availability"] for node in shown["nodes"]} == {"active"}, shown
    assert [(vm["lastExit"], vm["fenceKills"]) for vm in shown["vms"]] == [("shutdown", 0)] * 3, shown["vms"]
    assert "shut down the cluster" in alpha.succeed("blixard events")

with subtest("the hosts power off although a guest hangs and the quorum is lost"):
    [runner] = {add_stand_in_runner(host, "hung", "qemu", "exec sleep infinity", shutdown="true") for host in hosts}
    options = "--vcpus 1 --memory 32M --memory-overhead 32M --no-kvm --failover manual --stop-timeout 1h"
    alpha.succeed(f"blixard vm create hung --runner {runner} {options}")
    stuck = named(hosts, wait_for_state(alpha, "hung-0", "running")["node"])
    alpha.succeed("blixard cluster shutdown --yes --timeout 15s > /dev/null 2>&1 &")
    wait_for_state(stuck, "hung-0", "stopping")
    network.partition(*[[host.name] for host in hosts])
    for host in hosts:
        host.wait_for_shutdown()
