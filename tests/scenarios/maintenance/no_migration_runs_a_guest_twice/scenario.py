"""Whatever fails at whichever step of a migration, the guest never runs twice and keeps every acknowledged record.

A round migrates a guest that writes to a replicated volume, and injects one random fault, at each step in turn.
BLIXARD_ROUNDS sets the number of rounds, and BLIXARD_SEED all choices.
"""

import collections
import random
import threading

from ledger import NetworkLedger
from observer import now
from power import Power
from suite.seeds import rounds_and_seed

INSTANCE = "mail-0"
SOURCE, TARGET, LEADER = 0, 1, 2
ROUND_TIMEOUT = 180
POLL_INTERVAL = 0.002

hosts = [gamma, alpha, beta]
power = Power([alpha, beta])
counts = collections.Counter()


def kill(role, *services):
    return lambda roles: roles[role].execute(f"systemctl kill --kill-whom=main --signal=KILL {' '.join(services)}")


def lose_power(role, until_failover):
    def inject(roles):
        power.cut(roles[role])
        if until_failover:
            wait_for("the lease to expire", lambda: row(status(gamma)["nodes"], "name", roles[role].name).get("lease"),
                     lambda lease: lease == "fenced")
    return inject


def interrupt(cut, seconds):
    def inject(roles):
        cut([host.name for host in roles])
        threading.Event().wait(seconds)
    return inject


def isolate(role, seconds):
    def cut(names):
        network.partition([names[role]], [host.name for host in hosts if host.name != names[role]])
    return interrupt(cut, seconds)


# `harms` is the role whose hypervisor the fault may end. A guest that was not running there must survive it.
Fault = collections.namedtuple("Fault", ["inject", "harms"])
ANY = "any"
FAULTS = {
    "the source loses power": Fault(lose_power(SOURCE, until_failover=True), SOURCE),
    "the source loses power briefly": Fault(lose_power(SOURCE, until_failover=False), SOURCE),
    "the target loses power": Fault(lose_power(TARGET, until_failover=True), TARGET),
    "the target loses power briefly": Fault(lose_power(TARGET, until_failover=False), TARGET),
    "the source's QEMU is killed": Fault(kill(SOURCE, *units(INSTANCE)), SOURCE),
    "the target's QEMU is killed": Fault(kill(TARGET, *units(INSTANCE)), TARGET),
    "the source is cut off": Fault(isolate(SOURCE, 12), SOURCE),
    "the target is cut off": Fault(isolate(TARGET, 12), TARGET),
    "all leases expire": Fault(interrupt(lambda _: network.partition(*[[host.name] for host in hosts]), 8), None),
    "the source's relay is killed": Fault(kill(SOURCE, "blixard-relay.service"), None),
    "the target's relay is killed": Fault(kill(TARGET, "blixard-relay.service"), None),
    # A lease that is not renewed in time ends a guest, with or without a migration.
    "the source's agent is killed": Fault(kill(SOURCE, "blixard.service"), ANY),
    "the target's agent is killed": Fault(kill(TARGET, "blixard.service"), ANY),
    "the leader's agent is killed": Fault(kill(LEADER, "blixard.service"), ANY),
    "the link between both is cut": Fault(interrupt(lambda names: network.cut([names[SOURCE]], [names[TARGET]]), 7), ANY),
}
# A step is recognised by a host's hold, because the cluster's status is too late for the short ones. The number is the
# limit in seconds of the random time from then until the fault.
STEPS = {
    "the request": (lambda roles: True, 0.3),
    "the start of the target": (lambda roles: is_held(roles[TARGET]), 1.5),
    "the pause": (lambda roles: is_held(roles[SOURCE]), 0.03),
    "the handover": (lambda roles: False, 0.3),
}
rounds, seed = rounds_and_seed(rounds=len(STEPS))


def count_handovers():
    return gamma.succeed("blixard events --vm mail --json").count('"handed-over"')


def is_held(host):
    return os.path.exists(host.path(f"/run/blixard/vms/{INSTANCE}.hold"))


def wait_for_step(roles, is_reached):
    """Also returns once the guest runs on the target, which is the last step."""
    deadline = now() + MAX_WAIT
    while not is_reached(roles) and pulses.runs[INSTANCE][-1].host == roles[SOURCE].name:
        assert now() < deadline, "the migration has not reached the step"
        threading.Event().wait(POLL_INTERVAL)


def settle():
    """Waits until the guest writes with a copy in sync. Returns its host, its standby and the leader."""
    leader = named(hosts, wait_for_cluster(hosts)["leader"])
    wait_for("armed fences", lambda: [it.get("lease") for it in status(gamma)["nodes"]], lambda seen: seen == ["armed"] * 3)
    wait_for_no_migration(hosts, INSTANCE)
    ledger.wait_for_writes()
    return *wait_until_in_sync(hosts, INSTANCE), leader


choices = random.Random(seed)

with subtest("a guest writes records, with a copy in sync"):
    network.attach_rig()
    ledger = NetworkLedger(hosts, INSTANCE, is_always_busy=True)
    start_all()
    roles = settle()

for number in range(1, rounds + 1):
    time_limit(ROUND_TIMEOUT)
    fault = choices.choice(list(FAULTS))
    step = list(STEPS)[(number - 1) % len(STEPS)]
    delay = choices.uniform(0, STEPS[step][1])
    source, target, _ = roles
    with subtest(f"round {number}, from {source.name}: {fault}, {delay:.3f} s after {step}"):
        boot = wait_for_answer(gamma, INSTANCE)
        handovers = count_handovers()
        gamma.succeed(f"blixard vm move mail --to {target.name} --live --no-wait --yes")
        wait_for_step(roles, STEPS[step][0])
        threading.Event().wait(delay)
        FAULTS[fault].inject(roles)
        if (fault, step) == ("the target loses power", "the handover"):
            wait_for("the failover", lambda: row(status(gamma)["vms"], "instance", INSTANCE),
                     lambda vm, name=source.name: (vm["node"], vm["state"]) == (name, "running"))
            counts.update(["failed over to the source"])
        network.heal()
        start_all()
        roles = settle()
        is_handed_over = count_handovers() != handovers
        has_survived = wait_for_answer(gamma, INSTANCE) == boot
        counts.update([fault, "handed over" if is_handed_over else "aborted", "survived" if has_survived else "restarted"])
        assert has_survived or FAULTS[fault].harms in (ANY, TARGET if is_handed_over else SOURCE), "the guest was restarted"
        gamma.succeed("blixard volume verify mail --standby", timeout=MAX_WAIT)
        # Only a new connection makes the guest read its records.
        ledger.reconnect()
        pulses.check()

for name, count in sorted(counts.items()):
    print(f"  {count:4} × {name}")
ledger.check()
print(f"  {rounds} rounds, {ledger.acknowledged} acknowledged records: none is missing, and the guest never ran twice")
