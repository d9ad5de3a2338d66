"""Anti-affinity holds through a failover, and the VMs that stay down are those that the cluster predicted.

BLIXARD_ROUNDS sets the number of random clusters that follow, and BLIXARD_SEED all choices.
"""

import random

from suite.seeds import rounds_and_seed

hosts = [alpha, beta, gamma]
rounds, seed = rounds_and_seed(rounds=1)
choices = random.Random(seed)
ROUND_TIMEOUT = 240
# A host reports at most this many missing runners.
MAX_MISSING = 5
RULES = {
    "db": {"antiAffinity": ["mail", "web"]},
    "mail": {"antiAffinity": ["web"]},
    "web": {},
    "worker": {"preferredAffinity": ["db"]},
}


def declare(name, rules, holders=hosts):
    [runner] = {add_stand_in_runner(host, name, "qemu", "exec sleep infinity") for host in holders}
    base = {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False}
    return base | {"runners": [runner]} | ({"placement": rules} if rules else {})


def host_of(name, asked):
    host = named(hosts, wait_for_state(asked, f"{name}-0", "running")["node"])
    assert is_active(host, f"{name}-0")
    return host


def random_vms(prefix, memory_mib):
    """Returns VMs of random sizes, priorities, rules and secrets, and the number of runners that eligible hosts lack."""
    vms = {}
    missing = dict.fromkeys(hosts, 0)
    for number in range(choices.randint(3, 7)):
        name = f"{prefix}-vm{number}"
        rule = choices.choice([None, None, "antiAffinity", "affinity", "preferredAffinity"])
        rules = {rule: [choices.choice(list(vms))]} if rule and vms else {}
        eligible = choices.sample(hosts, 2) if choices.random() < 0.25 else hosts
        lacking = [host for host in eligible[1:] if missing[host] < MAX_MISSING and choices.random() < 0.25]
        vms[name] = declare(name, rules, [host for host in hosts if host not in lacking]) | {
            "memoryMiB": memory_mib * choices.choice([10, 20, 30, 45]) // 100,
            "memoryOverheadMiB": 16,
            "priority": choices.choice([100, 500, 500, 900]),
        }
        if eligible != hosts:
            vms[name]["needs"] = [f"file:/var/lib/{name}.key"]
            for host in eligible:
                host.succeed(f"touch /var/lib/{name}.key")
        for host in lacking:
            missing[host] += 1
    return vms, sum(missing.values())


def wait_for_rest(asked, names, is_ready=lambda seen: True):
    """Returns the status once each VM runs or has no host that can start it, and none has changed for two seconds."""
    unchanged_since = {}

    def is_at_rest(seen):
        states = frozenset((vm["instance"], vm["state"], vm["generation"]) for vm in seen["vms"])
        resting = {instance for instance, state, _ in states if state in ["running", "pending", "failed"]}
        if resting != {f"{name}-0" for name in names} or not is_ready(seen):
            return False
        return time.monotonic() - unchanged_since.setdefault(states, time.monotonic()) >= 2

    return wait_for("the cluster to come to rest", lambda: status(asked), is_at_rest)


def active(names, among):
    return {f"{name}-0" for name in names for host in among if is_active(host, f"{name}-0")}


def check_random_cluster(prefix):
    """Loses one host of a random cluster, and returns the causes of the predicted outages."""
    apply(alpha, {"version": 1, "cluster": {"lease": "fast"}, "vms": {}})
    wait_for("no VMs", lambda: status(alpha)["vms"], lambda seen: not seen)
    wait_for_leases(alpha)
    vms, missing = random_vms(prefix, status(alpha)["nodes"][0]["memoryMiB"]["total"])
    cluster = {"lease": "fast", "scheduling": {"preemption": choices.random() < 0.4}}
    lost = choices.choice(hosts)
    survivors = [host for host in hosts if host is not lost]
    lead_from(survivors[0], hosts)
    apply(alpha, {"version": 1, "cluster": cluster, "vms": vms})

    def is_known(seen):
        reported = [problem for problem in seen["problemDetails"] if problem["code"] == "runner-missing"]
        return len(reported) == missing and not seen["survival"]["unknown"]

    predicted = row(wait_for_rest(survivors[0], vms, is_known)["survival"]["losses"], "node", lost.name).get("down", [])
    before = active(vms, hosts)
    predicted = [outage for outage in predicted if outage["instance"] in before]
    lost.crash()
    wait_for_rest(survivors[0], vms, lambda seen: row(seen["nodes"], "name", lost.name)["lease"] == "fenced")
    down = before - active(vms, survivors)
    assert down == {outage["instance"] for outage in predicted}, (lost.name, down, predicted, cluster, vms)
    lost.start()
    wait_for_cluster(hosts)
    return [outage["code"] for outage in predicted]


with subtest("three anti-affine VMs take three hosts"):
    start_all()
    wait_for_cluster(hosts)
    wait_for_leases(alpha)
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

with subtest(f"{rounds} random clusters end as status predicted"):
    for number in range(rounds):
        time_limit(ROUND_TIMEOUT)
        print(f"  round {number}: predicted outages {check_random_cluster(f'r{number}')}", flush=True)
