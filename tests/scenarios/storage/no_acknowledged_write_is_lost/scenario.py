"""Under random faults, replicated volumes keep every acknowledged record and never have two writers.

A round has a disturbance, a power failure, or one after the other. Both are aimed at the primary and the standby of one
of the two VMs. Then everything is repaired, and both VMs must write again with equal copies. BLIXARD_ROUNDS sets the number
of rounds, and BLIXARD_SEED the choices after the fixed rounds.
"""

import collections
import random
import threading

from ledger import Ledger
from observer import now
from power import Power
from suite.seeds import rounds_and_seed

SYNCS_EVERY_WRITE = {"ledger-0": False, "vault-0": True}
PRIMARY, STANDBY = 0, 1
ROUND_TIMEOUT = 180

hosts = [gamma, alpha, beta]  # the first one never loses power, so it answers for the cluster
power = Power([alpha, beta])
ledgers = {instance: Ledger(hosts, instance, is_always_busy=True) for instance in SYNCS_EVERY_WRITE}
# The first rounds always cut the power during a resync, and with a copy in sync.
FIXED_ROUNDS, FIXED_SEED = 2, 151297
rounds, seed = rounds_and_seed(rounds=FIXED_ROUNDS + 1)
counts = collections.Counter()
failovers = {"until the hypervisor starts": [], "until the first acknowledged write": []}  # seconds


def kill(role, service):
    return lambda instance, roles: roles[role].succeed(f"systemctl kill --kill-whom=main --signal=KILL {service}")


def kill_qemu(instance, roles):
    kill(PRIMARY, unit(roles[PRIMARY], instance))(instance, roles)


def isolate(role):
    return lambda _, roles: network.partition([roles[role].name], [host.name for host in hosts if host is not roles[role]])


def cut_from(role):
    return lambda _, roles: network.cut([roles[role].name], [roles[1 - role].name])


def relay_status(host, instance):
    """Returns the status that a relay has written. The cluster's copy of it is too late to catch a short resync."""
    return json.loads(host.succeed(f"cat /run/blixard/relay/status/{instance}.json"))


def begin_resync(instance, roles):
    """Lets the standby miss writes, and returns once it is receiving them."""
    power.cut(roles[STANDBY])
    # The resync sends one page for each record, so these take half a second at the relays' bandwidth limit.
    ledgers[instance].wait_for_writes(records=1024)
    roles[STANDBY].start()
    wait_for("the resync", lambda: (relay_status(roles[PRIMARY], instance), standby_of(gamma, instance)),
             lambda seen: seen[0]["progress"] or seen[1].get("state") == "in-sync")


def roll_back_standby(instance, roles):
    """Returns once the standby has met its primary again. Until then, only the primary could detect the rollback."""
    restore = power.snapshot(roles[STANDBY], f"vms/.standby/{instance}")
    # Long enough for the standby to report several syncs.
    ledgers[instance].wait_for_writes(records=600)
    # Later records would be in the same chunk, whose resync would hide a loss.
    gamma.succeed(f"blixard vm pause {instance}", timeout=MAX_WAIT)
    power.cut(roles[STANDBY])
    wait_for("the copy to be out of sync", lambda: standby_of(gamma, instance), lambda seen: seen["state"] != "in-sync")

    restore()
    roles[STANDBY].start()
    wait_for("the resync", lambda: standby_of(gamma, instance), lambda seen: seen["state"] == "in-sync")
    gamma.succeed(f"blixard volume verify {instance} --standby", f"blixard vm resume {instance}", timeout=MAX_WAIT)


def vm_of(instance):
    return instance.removesuffix("-0")


def force_restart(instance, _):
    gamma.succeed(f"blixard vm stop {vm_of(instance)} --force", f"blixard vm start {vm_of(instance)}", timeout=MAX_WAIT)


def power_on():
    """Returns once the hosts can start VMs, so that a power failure may interrupt those starts."""
    start_all()
    wait_for_cluster(hosts)
    for host in (alpha, beta):
        wait_for_lease(host, "armed")
    wait_for("the end of the shutdown", lambda: status(gamma),
             lambda seen: not seen["shutdown"] and all(node["availability"] == "active" for node in seen["nodes"]))


def shut_down_cluster(*_):
    gamma.execute("blixard cluster shutdown --yes --timeout 20s")
    for host in hosts:
        host.wait_for_shutdown()
    power_on()


def reboot_both(instance, roles):
    """Lets the standby miss writes, which the primary must remember across its own reboot."""
    roles[STANDBY].shutdown()
    ledgers[instance].wait_for_writes()
    gamma.succeed(*[f"blixard vm stop {vm_of(each)} --force" for each in ledgers], timeout=MAX_WAIT)
    roles[PRIMARY].shutdown()
    power_on()
    gamma.succeed(*[f"blixard vm start {vm_of(each)}" for each in ledgers], timeout=MAX_WAIT)


# `longest` is the limit in seconds of the random time until the next step. It covers the product's reaction to the fault.
Disturbance = collections.namedtuple("Disturbance", ["weight", "inject", "longest"])
NONE, RESYNC = "no disturbance", "the standby is resyncing"
DISTURBANCES = {
    NONE: Disturbance(9, lambda *_: None, 0.2),
    RESYNC: Disturbance(4, begin_resync, 1),
    "packets from the primary to the standby are lost": Disturbance(1, cut_from(PRIMARY), 7),
    "packets from the standby to the primary are lost": Disturbance(1, cut_from(STANDBY), 7),
    "the primary is cut off": Disturbance(1, isolate(PRIMARY), 12),
    "the standby is cut off": Disturbance(1, isolate(STANDBY), 7),
    "the primary's relay is killed": Disturbance(1, kill(PRIMARY, "blixard-relay.service"), 1),
    "the standby's relay is killed": Disturbance(1, kill(STANDBY, "blixard-relay.service"), 1),
    "the primary's agent is killed": Disturbance(1, kill(PRIMARY, "blixard.service"), 2),
    "the standby's agent is killed": Disturbance(1, kill(STANDBY, "blixard.service"), 2),
    "QEMU is killed": Disturbance(2, kill_qemu, 4),
    "the VM is stopped by force and started": Disturbance(2, force_restart, 4),
    "the cluster shuts down and starts": Disturbance(2, shut_down_cluster, 6),
    "both hosts reboot, the standby first": Disturbance(2, reboot_both, 6),
    "the standby's disk is rolled back": Disturbance(3, roll_back_standby, 1),
}

# The hosts in `absent` stay off until the cluster has reacted. The others boot at once.
Outage = collections.namedtuple("Outage", ["weight", "lost", "absent"])
NO_OUTAGE = "no power failure"
OUTAGES = {
    NO_OUTAGE: Outage(3, [], []),
    "the primary loses power": Outage(4, [PRIMARY], [PRIMARY]),
    "the primary loses power briefly": Outage(1, [PRIMARY], []),
    "the standby loses power": Outage(1, [STANDBY], [STANDBY]),
    "the standby loses power briefly": Outage(1, [STANDBY], []),
    "both lose power, and both return": Outage(1, [PRIMARY, STANDBY], []),
    "both lose power, and the primary returns first": Outage(1, [PRIMARY, STANDBY], [STANDBY]),
    "both lose power, and the standby returns first": Outage(2, [PRIMARY, STANDBY], [PRIMARY]),
}


def choose(choices, faults, excluded=None):
    names = [name for name in faults if name != excluded]
    return choices.choices(names, [faults[name].weight for name in names])[0]


def wait_for_lease(host, lease):
    wait_for(f"the lease of {host.name} to be {lease}", lambda: row(status(gamma)["nodes"], "name", host.name),
             lambda node: node.get("lease") == lease)


def settle():
    """Waits until both VMs write with a copy in sync. Returns the primary and the standby of each."""
    wait_for_cluster(hosts)
    for host in (alpha, beta):
        wait_for_lease(host, "armed")
    for ledger in ledgers.values():
        ledger.wait_for_writes()
    return {instance: wait_until_in_sync(hosts, instance) for instance in ledgers}


def wait_for_reaction(instance, primary, absent, is_copy_current):
    """Waits until an instance runs without the absent host, or the cluster has had its chance to start it wrongly."""
    survivor = beta if absent is alpha else alpha
    if is_copy_current:
        return ledgers[instance].wait_for_writes(on=survivor)
    if primary is absent:
        wait_for_lease(absent, "fenced")
        wait_for(f"{instance} to fail over, or its copy to be out of sync", lambda: standby_of(gamma, instance),
                 lambda seen: (seen.get("host"), seen.get("state")) != (survivor.name, "in-sync"))
    return None


def cut_power(outage, victims, roles, was_in_sync):
    lost, absent = [victims[role] for role in outage.lost], [victims[role] for role in outage.absent]
    lost_at = now()
    power.cut(*lost)
    network.heal()
    for host in lost:
        if host not in absent:
            host.start()
    for host in absent:
        for instance, (primary, standby) in roles.items():
            is_copy_current = was_in_sync and (primary is not host or standby not in lost or SYNCS_EVERY_WRITE[instance])
            run = wait_for_reaction(instance, primary, host, is_copy_current)
            if run and lost == [primary]:
                for times, at in zip(failovers.values(), [observer.began(instance), run.first_write], strict=True):
                    times.append(at - lost_at)


def print_summary():
    for name, count in sorted((+counts).items()):
        print(f"  {count:4} × {name}")
    for what, seconds in failovers.items():
        if seconds:
            told = ", ".join(f"p{part} {quantile(seconds, part / 100):.1f} s" for part in (50, 90, 99, 100))
            print(f"  {len(seconds)} failovers, from the power failure {what}: {told}")
    for instance, ledger in ledgers.items():
        print(f"  {instance}: {ledger.acknowledged} acknowledged records, {len(ledger.runs)} starts", flush=True)


choices = random.Random(FIXED_SEED)

with subtest("two VMs write records, each with a copy in sync"):
    start_all()
    roles = settle()

for number in range(1, rounds + 1):
    time_limit(ROUND_TIMEOUT)
    if number == FIXED_ROUNDS + 1:
        choices.seed(seed)
    instance = choices.choice(list(ledgers))
    disturbance = choose(choices, DISTURBANCES)
    outage = choose(choices, OUTAGES, NO_OUTAGE if disturbance in (NONE, RESYNC) else None)
    delay = choices.uniform(0, DISTURBANCES[disturbance].longest)
    counts.update([disturbance, outage])
    with subtest(f"round {number}, {instance} on {roles[instance][PRIMARY].name}: {disturbance}; {delay:.1f} s; {outage}"):
        DISTURBANCES[disturbance].inject(instance, roles[instance])
        threading.Event().wait(delay)
        if disturbance == RESYNC and not relay_status(roles[instance][PRIMARY], instance)["progress"]:
            counts["resyncs that ended before they could be interrupted"] += 1
        cut_power(OUTAGES[outage], roles[instance], roles, was_in_sync=disturbance == NONE)
        start_all()
        roles = settle()
        gamma.succeed(f"blixard volume verify {' '.join(ledgers)} --standby", timeout=MAX_WAIT)
        observer.check()

print_summary()
for ledger in ledgers.values():
    ledger.check()
print(f"  {rounds} rounds: no acknowledged record is missing, and no instance had two writers", flush=True)
