"""After a power cut, a VM with `after` waits for a VM on another host, but only until its timeout."""

hosts = [alpha, beta]


def declare(name, host, **rules):
    runner = add_stand_in_runner(host, name, "qemu", "exec sleep infinity")
    base = {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False, "failover": "manual"}
    return base | {"runners": [runner], "host": host.name, "minHealthySeconds": 0} | ({"placement": rules} if rules else {})


def events(instance):
    lines = map(json.loads, alpha.succeed("blixard events --json").splitlines())
    return [event for event in lines if event["instance"] == instance]


def last_start(instance):
    return max(event["number"] for event in events(instance) if event["kind"] in ["started", "restarted"])


with subtest("the first start follows the order"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    vms = {
        "app": declare("app", alpha, after=["db"]),
        "cron": declare("cron", alpha, after=["db"], afterTimeoutSeconds=15),
        "db": declare("db", beta),
    }
    apply(alpha, {"version": 1, "vms": vms})
    wait_for_health(alpha)
    assert last_start("db-0") < last_start("app-0")

with subtest("both hosts lose power, and only the host of the dependent VMs returns"):
    alpha.crash()
    beta.crash()
    alpha.start()
    wait_for("the timeout of cron", lambda: is_active(alpha, "cron-0"), bool)
    assert [event["kind"] for event in events("cron-0")].count("start-order-timeout") == 1
    assert not is_active(alpha, "app-0")
    reason = row(status(alpha)["vms"], "name", "app")["reason"]
    assert "db" in reason, reason

with subtest("app starts once db is ready"):
    beta.start()
    wait_for("app", lambda: is_active(alpha, "app-0"), bool)
    assert is_active(beta, "db-0")
    assert "start-order-timeout" not in [event["kind"] for event in events("app-0")]
