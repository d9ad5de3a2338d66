"""VMs are suspended while no host has a lease, and then resume. One that has failed over dies without executing again."""

from ledger import Ledger
from manifests import without_vms
from observer import now

LEDGER = "ledger-0"
WEB = ["web-0", "web-1", "web-2"]
SUSPENDED = "/sys/fs/cgroup/{,unified/}blixard.slice/blixard-fenced.slice/*/suspendable"

servers = [alpha, beta, gamma]
hosts = [*servers, delta]
ledger = Ledger(hosts, LEDGER)


def vm(host, instance):
    return row(status(host)["vms"], "instance", instance)


def wait_until_suspended(placed):
    for instance, host in placed.items():
        wait_for(f"{instance} to be suspended", lambda host=host, instance=instance: is_suspended(host, instance), bool)


def runs():
    return {instance: process(host, instance) for instance, host in where.items()}


def guest_time(instance):
    return int(alpha.succeed(f"blixard ssh {instance} -- date +%s", timeout=MAX_WAIT))


def fail_over(instance):
    """Moves an instance to the worker and cuts that off. Returns once the instance runs elsewhere."""
    if wait_for_vm(hosts, instance) is not delta:
        alpha.succeed(f"blixard vm move {instance} --to delta --yes", timeout=MAX_WAIT)
    network.partition([delta.name], [host.name for host in servers])
    wait_for_vm(servers, instance)
    assert is_suspended(delta, instance)


with subtest("three hosts run a replica each, and one a VM with a replicated volume"):
    with without_vms(hosts):
        start_all()
        wait_for_cluster(hosts, servers=3)
    declare_anew(hosts)
    where = {instance: wait_for_vm(hosts, instance) for instance in WEB}
    where[LEDGER] = wait_until_in_sync(hosts, LEDGER)[0]
    wait_for_health(alpha)
    ledger.wait_for_writes()
    before = runs()
    [on_alpha] = [instance for instance in WEB if where[instance] is alpha]
    [on_delta] = [instance for instance in WEB if where[instance] is delta]
    explained = " ".join(alpha.succeed("blixard explain web-0").split())
    assert "resumes with its memory if the host returns within 300 s" in explained, explained

with subtest("without a network, each host suspends its VMs and says so"):
    alpha.succeed(f"blixard ssh {on_alpha} -- date -s @1000000000", timeout=MAX_WAIT)
    network.partition(*[[host.name] for host in hosts])
    wait_until_suspended(where)
    shown = wait_for("the state", lambda: vm(alpha, on_alpha), lambda seen: seen["state"] == "suspended")
    assert 200 < shown["suspendedUntil"] / 1000 - time.time() <= 300, shown
    said = delta.execute("blixard status 2>&1", timeout=MAX_WAIT)[1]
    assert "has suspended" in said and on_delta in said and " until " in said, said
    assert "blixard_vm_suspended{" in alpha.succeed("curl --silent http://localhost:7422/metrics")
    assert "no quorum" in alpha.fail("blixard cluster shutdown --yes 2>&1", timeout=MAX_WAIT)

with subtest("neither systemd nor a new agent resumes them"):
    alpha.succeed("systemctl daemon-reload", "systemctl daemon-reexec", "systemctl restart blixard.service")
    delta.succeed("systemctl restart blixard.service")
    assert not any(observer.executing(instance) for instance in where)

with subtest("they resume with the network"):
    network.heal()
    returned = now()
    wait_for("all VMs to resume", lambda: all(observer.executing(instance) for instance in where), bool)
    print(f"    all VMs were executing {now() - returned:.1f} s after the network had returned", flush=True)
    ledger.wait_for_writes()
    wait_for("the guest's clock", lambda: guest_time(on_alpha) - time.time(), lambda off: abs(off) < 30)
    wait_until_in_sync(hosts, LEDGER)
    wait_for_health(alpha)
    assert runs() == before
    for instance in where:
        shown = wait_for("its report", lambda instance=instance: vm(alpha, instance), lambda seen: seen["suspensions"] > 0)
        assert (shown["restarts"], shown["fenceKills"]) == (0, 0), shown
    assert "the instance was resumed" in alpha.succeed(f"blixard events --vm {LEDGER}")

with subtest("a VM that has failed over is killed when its host returns"):
    fail_over(on_delta)
    network.heal()
    wait_for("the old copy to be gone", lambda: observer.living(on_delta), lambda seen: delta.name not in seen)
    alpha.wait_until_succeeds("blixard events --vm web | grep 'because the cluster had fenced the host'", timeout=MAX_WAIT)
    assert vm(alpha, on_delta)["fenceKills"] == 1
    wait_for_health(alpha)
    observer.check()

with subtest("the observer sees a copy that is wrongly resumed"):
    fail_over(on_delta)
    observer.check()
    delta.succeed(f"for group in {SUSPENDED}; do [ ! -d $group ] || echo 0 > $group/cgroup.freeze; done")
    wait_for("the overlap", lambda: [earlier.instance for earlier, _ in observer.overlaps()], lambda seen: on_delta in seen)
    delta.crash()
    observer.forget()
    ledger.check()
