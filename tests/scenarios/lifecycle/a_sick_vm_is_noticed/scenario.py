"""An unresponsive VM is restarted, unless it is paused. A VM in a crash loop backs off and moves to another host."""

hosts = [alpha, beta, gamma]

# A runner whose VM exits immediately.
ENDS = "printf '#!/bin/sh\\necho last words; exit 3\\n' > bin/microvm-run; rm -f share/microvm/tap-interfaces"


def shown(instance):
    return row(status(alpha)["vms"], "instance", instance)


with subtest("three VMs: one exits immediately, one is unresponsive, and one is paused"):
    start_all()
    wait_for_cluster(hosts)
    where = {instance: wait_for_vm(hosts, instance) for instance in ["web-0", "web-1"]}
    [runner, _] = manifest(alpha)["vms"]["web"]["runners"]
    [ends, *_] = [add_changed_runner(host, runner, ENDS) for host in hosts]
    alpha.succeed(f"blixard vm create sick --runner {ends} --vcpus 1 --memory 32M --memory-overhead 32M --no-kvm")
    first = wait_for("a host for it", lambda: shown("sick-0"), lambda vm: vm.get("node"))["node"]
    before = {instance: wait_for_answer(alpha, instance) for instance in where}
    # A guest that has never passed its liveness check is not restarted.
    for instance, host in where.items():
        host.wait_until_succeeds(f"test -e /run/blixard/vms/{instance}.alive", timeout=MAX_WAIT)
    where["web-1"].succeed("echo 'ip link set eth0 down' | blixard console web-1 > /dev/null")
    alpha.succeed("blixard vm pause web-0")
    wait_for_state(alpha, "web-0", "paused")
    assert not answer(alpha, "web-0")

with subtest("the VM in a crash loop backs off, reports it, and is tried on another host"):
    seen = wait_for("a wait", lambda: shown("sick-0"), lambda vm: "times in a row" in (vm.get("reason") or ""))
    assert "exit status 3" in seen["reason"], seen
    wait_for("another host", lambda: shown("sick-0"), lambda vm: vm.get("node") not in [None, first])
    assert "crash loop; moving to another host" in alpha.succeed("blixard events --vm sick")
    assert "last words" in alpha.succeed("blixard logs sick")
    alpha.succeed("blixard vm rm sick")

with subtest("the unresponsive VM was restarted"):
    assert wait_for_answer(alpha, "web-1") != before["web-1"]
    killed = "journalctl --unit blixard.service --grep \"restarting a VM that failed its liveness check\""
    assert "web-1" in where["web-1"].succeed(killed)

with subtest("the paused VM resumes, although it was unresponsive for longer"):
    alpha.succeed("blixard vm resume web-0")
    wait_for_state(alpha, "web-0", "running")
    assert wait_for_answer(alpha, "web-0") == before["web-0"]
