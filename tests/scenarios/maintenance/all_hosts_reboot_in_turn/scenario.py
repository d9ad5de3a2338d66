"""One command reboots all hosts in turn, including the leader. At most one replica is down at a time."""

import threading

from power import DATA_DIR, Disk

hosts = [alpha, beta, gamma]
instances = ["web-0", "web-1", "web-2"]
gone = []


def power_on_again(host):
    """Stands in for the firmware: a rig host that shuts down would stay off."""
    host.wait_for_shutdown(len(hosts) * MAX_WAIT)  # its turn may be the last
    gone.append(host.name)
    host.start()


with subtest("three hosts with a replica each, and a client"):
    disk_of_alpha = Disk(alpha, DATA_DIR)
    network.attach_rig()
    start_all()
    wait_for_cluster(hosts)
    assert len({wait_for_vm(hosts, instance).name for instance in instances}) == 3
    boots = {host.name: host.succeed("cat /proc/sys/kernel/random/boot_id") for host in hosts}
    clients = Clients(instances)

with subtest("a cancelled rolling reboot leaves the host alone"):
    beta.succeed("blixard node reboot gamma", "blixard rollout end")
    wait_for_health(beta)
    assert status(beta)["reboots"] is None

with subtest("all hosts reboot one at a time, the leader last"):
    threads = [threading.Thread(target=power_on_again, args=(host,), daemon=True) for host in hosts]
    for thread in threads:
        thread.start()
    leader = status(beta)["cluster"]["leader"]
    said = beta.succeed("blixard rollout reboot")
    assert "rolling reboot of all hosts started" in said, said
    for thread in threads:
        thread.join()
    assert len(gone) == 3 and gone[-1] == leader, (gone, leader)
    wait_for_cluster(hosts)
    ended = wait_for("the end of it", lambda: status(alpha), lambda seen: seen["healthy"] and seen["reboots"] is None)
    assert {node["lease"] for node in ended["nodes"] if node["name"] != gone[-1]} == {"armed"}, ended["nodes"]
    # The last host's registration ends the rolling reboot. Its lease is a later log entry.
    wait_for("the last lease", lambda: row(status(alpha)["nodes"], "name", gone[-1]), lambda seen: seen["lease"] == "armed")
    assert all(host.succeed("cat /proc/sys/kernel/random/boot_id") != boots[host.name] for host in hosts)

with subtest("a host that an operator drains until its next boot is used again after it"):
    for instance in instances:
        wait_for_vm(hosts, instance)
    busy = wait_for_vm(hosts, "web-0")
    busy.succeed(f"blixard node drain {busy.name} --until-boot", timeout=MAX_WAIT)
    assert not any(is_active(busy, instance) for instance in instances)
    busy.reboot()
    wait_for_cluster(hosts)
    assert {node["availability"] for node in wait_for_health(busy)["nodes"]} == {"active"}

with subtest("no two replicas were down at once"):
    assert (at_once := clients.end()) == [], at_once
    assert any(clients.unanswered.values()), "nothing ever moved"

with subtest("hosts that are rebooted manually at the same time also take turns"):
    down, others_wait = [], threading.Event()

    def power_on_later(host):
        host.wait_for_shutdown(MAX_WAIT)
        down.append(host)
        others_wait.wait(MAX_WAIT)
        host.start()

    threads = [threading.Thread(target=power_on_later, args=(host,), daemon=True) for host in hosts]
    for thread, host in zip(threads, hosts, strict=True):
        thread.start()
        host.succeed("systemctl reboot --no-block")
    [first] = wait_for("one to be off", lambda: [host.name for host in down], len)
    waits = "journalctl --boot --unit blixard-drain --grep 'is waiting for .* to return'"
    for host in hosts:
        if host.name != first:
            host.wait_until_succeeds(waits, timeout=MAX_WAIT)
    assert [host.name for host in down] == [first]
    others_wait.set()
    for thread in threads:
        thread.join()
    wait_for_cluster(hosts)

with subtest("a host that is rebooted manually waits for a leader whose disk has just begun to hang"):
    # A replica could otherwise move to alpha, and the drain would wait for it instead.
    beta.succeed("blixard node drain beta --yes", timeout=MAX_WAIT)
    lead_from(alpha, hosts)
    with disk_of_alpha.frozen():
        beta.succeed("systemctl reboot --no-block")
        beta.wait_until_succeeds("journalctl --boot --unit blixard-drain --grep 'waiting for alpha'", timeout=MAX_WAIT)
        assert "alpha" in wait_for_problem(gamma, "server-lagging")["message"]
        assert beta.is_up()
    beta.wait_for_shutdown(MAX_WAIT)
