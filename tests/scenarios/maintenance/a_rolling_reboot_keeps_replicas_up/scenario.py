"""Three hosts are rebooted in turn, as docs/how-to/update-hosts.md says, while a client sees all replicas but one answer all the time."""

hosts = [alpha, beta, gamma]
instances = ["web-0", "web-1", "web-2"]

with subtest("three hosts with a replica each, and a client"):
    network.attach_rig()
    start_all()
    wait_for_cluster(hosts)
    assert len({wait_for_vm(hosts, instance).name for instance in instances}) == 3
    clients = Clients(instances)

for host in hosts:
    with subtest(f"{host.name} is rebooted once all is well"):
        for instance in instances:  # a guest that doesn't say so may be booting still, while its VM runs
            wait_for_vm(hosts, instance)
        host.succeed(f"blixard node drain {host.name} --until-boot", timeout=MAX_WAIT)
        host.reboot()
        wait_for_cluster(hosts)
        wait_for_health(host)

with subtest("no two replicas were away at once, and the client noticed that they moved"):
    assert (at_once := clients.end()) == [], at_once
    assert any(clients.unanswered.values()), "nothing ever moved"
    for host in hosts:
        seen = row(status(alpha)["nodes"], "name", host.name)
        assert seen["availability"] == "active", seen
