"""A rolling update replaces one replica at a time while the others respond. A failed update is rolled back."""

hosts = [alpha, beta, gamma]
instances = ["web-0", "web-1", "web-2"]


def change(wanted, how):
    """Returns the manifest with different runners for the VM, which every host has."""
    runners = wanted["vms"]["web"]["runners"]
    changed = [{add_changed_runner(host, runner, how) for host in hosts} for runner in runners]
    return wanted | {"vms": {"web": wanted["vms"]["web"] | {"runners": [runner for (runner,) in changed]}}}


def runners():
    return [vm["runner"] for vm in status(alpha)["vms"]]


def wait_for_runners(wanted):
    wait_for("these runners", runners, lambda seen: seen == wanted["vms"]["web"]["runners"])


def events():
    lines = alpha.succeed("blixard events --vm web --json").splitlines()
    return [event["kind"] for event in map(json.loads, lines) if not event["instance"]]


with subtest("three hosts with a replica each, and a client"):
    network.attach_rig()
    start_all()
    wait_for_cluster(hosts)
    assert len({wait_for_vm(hosts, instance).name for instance in instances}) == 3
    clients = Clients(instances)
    first = manifest(alpha)
    runner_on_alpha = row(status(alpha)["vms"], "node", "alpha")["runner"]

with subtest("a changed VM is updated, and no two replicas are down at once"):
    second = change(first, "echo second > share/microvm/note")
    apply(alpha, second)
    assert row(status(alpha)["updates"], "vm", "web")["state"] == "going"
    wait_for_runners(second)
    wait_for("the end of the update", lambda: status(alpha)["updates"], lambda seen: not seen)
    for instance in instances:
        wait_for_vm(hosts, instance)
    assert events() == ["updating", "updated"]
    earlier = alpha.succeed("readlink /nix/var/nix/gcroots/blixard/earlier/*").split()
    assert runner_on_alpha in earlier, "a rollback needs no substituter"

with subtest("a failing guest is tried on one replica, which is rolled back"):
    broken = change(first, "printf '#!/bin/sh\\nexit 7\\n' > bin/microvm-run")
    apply(alpha, broken)
    wait_for(
        "the way back",
        lambda: status(alpha)["updates"],
        lambda seen: row(seen, "vm", "web").get("state") == "returned",
    )
    wait_for_runners(second)
    wait_for_vm(hosts, "web-0")
    [problem] = status(alpha)["problems"]
    assert "web-0 exited 3 times" in problem and "blixard vm update web" in problem, problem
    assert events()[2:] == ["updating", "returning", "returned"]

with subtest("a wrong check is tried on one replica, and is rolled back without a restart"):
    before = [process(wait_for_vm(hosts, instance), instance) for instance in instances]
    wrong = {"ready": "tcp://192.168.1.100:81", "checks": {"ready": {"timeoutSeconds": 1}}, "startTimeoutSeconds": 10}
    apply(alpha, second | {"vms": {"web": second["vms"]["web"] | wrong}})
    wait_for_problem(alpha, "instance-down")
    assert [vm["state"] for vm in status(alpha)["vms"]] == ["starting", "running", "running"]
    assert "after its check changed" in wait_for_problem(alpha, "update-rolled-back")["message"]
    assert [process(wait_for_vm(hosts, instance), instance) for instance in instances] == before

with subtest("an operator rolls back the whole update"):
    apply(alpha, second)
    wait_for_health(alpha)
    beta.succeed("blixard vm rollback web")
    wait_for_runners(first)
    wait_for("the end of it", lambda: row(status(alpha)["updates"], "vm", "web"), lambda seen: seen["state"] == "returned")
    wait_for_health(alpha)

with subtest("no two replicas were ever down at once"):
    assert (at_once := clients.end()) == [], at_once
    assert all(clients.unanswered.values()), "one was never updated"
