"""A VM with a readiness check is running only while its guest responds. A failed check never restarts it."""

hosts = [alpha]


def web():
    return row(status(alpha)["vms"], "instance", "web-0")


with subtest("the VM is starting until its guest responds, and the reason is reported"):
    start_all()
    wait_for_cluster(hosts)
    seen = wait_for("a reason", web, lambda vm: "readiness check" in (vm.get("reason") or ""))
    assert seen["state"] == "starting" and "http://192.168.1.100:80/" in seen["reason"], seen
    wait_for_state(alpha, "web-0", "running")
    assert "web-0" in answer(alpha, "web-0")
    before = process(alpha, "web-0")

with subtest("a VM that stops responding is unready, and keeps running"):
    alpha.succeed("ip route add unreachable 192.168.1.100/32")
    seen = wait_for_state(alpha, "web-0", "unready")
    assert "is unreachable: " in seen["reason"], seen
    assert f"web-0 is unready: {seen['reason']}; hint: see `blixard logs web-0`" in status(alpha)["problems"]
    alpha.succeed("ip route del unreachable 192.168.1.100/32")
    wait_for_health(alpha)
    assert process(alpha, "web-0") == before
    assert web()["restarts"] == 0

with subtest("a restarted agent treats the VM as ready immediately"):
    since = web()["since"]
    alpha.succeed("systemctl restart blixard.service")
    wait_for_cluster(hosts)
    wait_for_health(alpha)
    assert (web()["since"], process(alpha, "web-0")) == (since, before)
