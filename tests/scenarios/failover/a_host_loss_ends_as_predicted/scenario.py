"""Anti-affinity holds through a failover, and the VMs that stay down are those that the cluster predicted."""

hosts = [alpha, beta, gamma]
RULES = {
    "db": {"antiAffinity": ["mail", "web"]},
    "mail": {"antiAffinity": ["web"]},
    "web": {},
    "worker": {"preferredAffinity": ["db"]},
}


def declare(name, rules):
    [runner] = {add_stand_in_runner(host, name, "qemu", "exec sleep infinity") for host in hosts}
    base = {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False}
    return base | {"runners": [runner]} | ({"placement": rules} if rules else {})


def host_of(name, asked):
    host = named(hosts, wait_for_state(asked, f"{name}-0", "running")["node"])
    assert is_active(host, f"{name}-0")
    return host


with subtest("three anti-affine VMs take three hosts"):
    start_all()
    wait_for_cluster(hosts)
    wait_for("leases", lambda: [node["lease"] for node in status(alpha)["nodes"]], lambda seen: seen == ["armed"] * 3)
    apply(alpha, {"version": 1, "cluster": {"lease": "fast"}, "vms": {name: declare(name, RULES[name]) for name in RULES}})
    where = {name: host_of(name, alpha) for name in RULES}
    assert {where[name] for name in ["db", "mail", "web"]} == set(hosts), where
    lost, survivor = where["db"], where["web"]
    assert where["worker"] is lost

with subtest("status and what-if say that db would stay down, and where the other VM would go"):
    healthy = wait_for_health(survivor)
    assert row(healthy["problemDetails"], "code", "failover-without-host")["severity"] == "notice"
    survival = healthy["survival"]
    [down] = row(survival["losses"], "node", lost.name)["down"]
    assert not survival["survives"] and (down["instance"], down["code"]) == ("db-0", "no-eligible-host"), survival
    code, output = survivor.execute(f"blixard what-if lose {lost.name} --json")
    predicted = json.loads(output)
    assert (code, predicted["down"]) == (1, ["db"]), output

with subtest("the host loses its power, and that is what happens"):
    lost.crash()
    wait_for_state(survivor, "db-0", "pending")
    assert row(predicted["steps"], "instance", "worker-0")["why"] == f"moves to {host_of('worker', survivor).name}"
    assert not any(is_active(host, "db-0") for host in hosts if host is not lost)
    assert f"{survivor.name}: runs web-0 (anti-affinity)" in survivor.succeed("blixard explain db")

with subtest("db starts once its host is back"):
    lost.start()
    assert host_of("db", survivor) is lost
