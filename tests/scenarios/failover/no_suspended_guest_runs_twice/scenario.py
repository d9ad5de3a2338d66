"""Outages that end around the fence's deadlines never let two copies execute, and lose no acknowledged write.

A round has one outage, and may disturb the victim in the middle of it. BLIXARD_ROUNDS sets the number of rounds, and
BLIXARD_SEED the choices after the fixed rounds.
"""

import collections
import random
import threading

from ledger import Ledger
from observer import now
from suite.seeds import rounds_and_seed

LEDGER = "ledger-0"
INSTANCES = [LEDGER, "web-0"]
ROUND_TIMEOUT = 180
# Seconds from the last renewal, which is up to 0.4 s before the outage.
DEADLINES = {"the lease's expiry": 2, "the failover": 5.2, "the suspension's limit": 7}
JITTER = 0.8

hosts = [gamma, alpha, beta]
ledger = Ledger(hosts, LEDGER, is_always_busy=True)
# The first rounds always have one outage until the failover, and one until the lease's expiry.
FIXED_ROUNDS, FIXED_SEED = 2, 31
rounds, seed = rounds_and_seed(rounds=FIXED_ROUNDS + 1)
counts = collections.Counter()


def others(victim):
    return [host.name for host in hosts if host is not victim]


def signal_agents(name, which):
    for host in which:
        host.execute(f"systemctl kill --kill-whom=main --signal={name} blixard.service", timeout=20)


OUTAGES = {
    "the host is cut off": lambda victim: network.partition([victim.name], others(victim)),
    "the host receives nothing": lambda victim: network.cut(others(victim), [victim.name]),
    "the host's agent hangs": lambda victim: signal_agents("STOP", [victim]),
    "the whole network is down": lambda _: network.partition(*[[host.name] for host in hosts]),
    "all agents hang": lambda _: signal_agents("STOP", hosts),
}
NONE = "no disturbance"
DISTURBANCES = {
    NONE: "true",
    "the fence is killed": "systemctl kill --kill-whom=main --signal=KILL blixard-fence.service",
    "the fence hangs": "systemctl kill --kill-whom=main --signal=STOP blixard-fence.service",
    "the agent is killed": "systemctl kill --kill-whom=main --signal=KILL blixard.service",
    "the units are stopped": "systemctl stop --no-block 'blixard-auto@*'",
    "systemd is reloaded": "systemctl daemon-reload",
}


def settle():
    """Waits until every instance has one hypervisor, and the ledger writes with a copy in sync."""
    wait_for("one hypervisor each", lambda: [(observer.living(name), observer.executing(name)) for name in INSTANCES],
             lambda seen: all(len(living) == 1 and living == executing for living, executing in seen))
    ledger.wait_for_writes()
    wait_until_in_sync(hosts, LEDGER)
    wait_for("the leases", lambda: [node["lease"] for node in status(gamma)["nodes"]], lambda seen: seen == ["armed"] * 3)


choices = random.Random(FIXED_SEED)

with subtest("a guest writes records, with a copy in sync"):
    start_all()
    wait_for_cluster(hosts)
    settle()

for number in range(1, rounds + 1):
    time_limit(ROUND_TIMEOUT)
    if number == FIXED_ROUNDS + 1:
        choices.seed(seed)
    instance = choices.choices(INSTANCES, [3, 1])[0]
    outage = choices.choice(list(OUTAGES))
    deadline = choices.choices(list(DEADLINES), [3, 3, 1])[0]
    disturbance = NONE if choices.random() < 0.6 else choices.choice(list(DISTURBANCES))
    seconds = DEADLINES[deadline] + choices.uniform(-JITTER, JITTER)
    disturbed_after = choices.uniform(0.4, 1) * seconds
    with subtest(f"round {number}, {instance}: {outage} for {seconds:.1f} s; {disturbance}"):
        victim = named(hosts, wait_for("its host", lambda name=instance: observer.living(name), bool)[-1])
        began = observer.began(instance)
        OUTAGES[outage](victim)
        ends = now() + seconds
        threading.Event().wait(disturbed_after)
        victim.execute(DISTURBANCES[disturbance], timeout=20)
        threading.Event().wait(max(ends - now(), 0))
        network.heal()
        signal_agents("CONT", hosts)
        settle()
        has_moved = observer.living(instance) != [victim.name]
        fate = "failed over" if has_moved else "kept running" if observer.began(instance) == began else "restarted"
        counts.update([outage, disturbance, f"{fate} after an outage until about {deadline}"])
        observer.check()

with subtest("the copy equals the volumes, and the next guest finds every record"):
    gamma.succeed(f"blixard volume verify {LEDGER} --standby", timeout=MAX_WAIT)
    last = ledger.runs[-1]
    gamma.succeed(f"blixard vm restart {LEDGER}", timeout=MAX_WAIT)
    assert ledger.wait_for_writes() is not last

counts["suspensions that the cluster has recorded"] = sum(vm["suspensions"] for vm in status(gamma)["vms"])
for name, count in sorted(counts.items()):
    print(f"  {count:4} × {name}")
print(f"  {rounds} rounds, {ledger.acknowledged} acknowledged records: none is missing, and no two copies executed")
