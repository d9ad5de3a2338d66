"""Random maintenance overlaps random faults. No guest runs twice or loses a record, and the cluster heals by itself.

A step starts one or two commands, and injects up to two faults. A fault waits briefly for a due resync to begin.
After a round of BLIXARD_STEPS steps, the operator undoes drains and stops, and resumes what has halted.
Every command must end. BLIXARD_ROUNDS sets the number of rounds, and BLIXARD_SEED all choices.
"""

import collections
import contextlib
import random
import threading

import manifests
import services
import tunnels
from ledger import NetworkLedger
from power import Power
from suite.seeds import rounds_and_seed

COMMANDS = [
    "vm move mail --to {other} --yes", "vm move mail --to {other} --no-live --yes", "vm move mail --cancel",
    "vm move web-0 --yes", "vm restart {vm}", "vm stop {vm}", "apply /run/wanted.json", "vm rollback {vm} --yes",
    "node drain {host} --yes", "node cordon {host}", "node reboot {host} --yes",
    "volume snapshot mail", "volume backup mail",
]
# The command that saves the volumes → the one that returns to them
RESTORES = {"volume snapshot mail": "volume rollback mail", "volume backup mail": "volume restore mail"}
OUTAGES = ["power cut", "partition", "network outage"]
KILLS = {"agent": "blixard", "relay": "blixard-relay", "network service": "blixard-taps", "QEMU": "blixard-auto@mail-0"}
# True reports of the faults, which expire.
TOLERATED = {"instance-fenced-repeatedly", "instance-crash-loop"}
# What a fault may halt for good → the command of its hint
RESUMED = {"update-halted": "vm update {}", "update-rolled-back": "vm update {}", "rolling-reboot-halted": "rollout reboot"}
ROUND_TIMEOUT = 300
RESYNC_WAIT = 8

steps = int(os.environ.get("BLIXARD_STEPS", "1"))
rounds, seed = rounds_and_seed(rounds=2)
counts = collections.Counter()
hosts = [alpha, beta, gamma]
power = Power(hosts)
shared = scratch / "backup"
shared.mkdir()
for host in hosts:
    host.writable_binds.append((shared, "/srv/backup"))
tunnels.prepare(hosts)
manifests.remove(hosts)
network.attach_rig()
holders = services.Holders(hosts, services.FLOATING)
ledger = NetworkLedger(hosts, "mail-0")


def log(what):
    print(f"    {time.strftime('%T')} {what}", flush=True)


def begin(host, command):
    start_all()
    log(f"{host.name}: {command}")
    host.execute(f"systemd-run --collect --slice operator sh -c {shlex.quote(f'blixard {command}')}")


def is_served():
    with contextlib.suppress(OSError):
        return " answers" in services.request(services.FLOATING, 80)


def unsettled():
    """Plays the operator and the hosts' firmware. Returns what keeps the cluster from being at rest."""
    start_all()
    found = [host.execute("systemctl list-units --no-legend 'run-*.service'")[1] for host in hosts]
    seen = status(alpha)
    if not seen["cluster"].get("quorum"):
        return ["no quorum"]
    errors = [one for one in seen["problemDetails"] if one["severity"] == "error" and one["code"] not in TOLERATED]
    commands = {RESUMED[one["code"]].format(one["subject"]["name"]) for one in errors if one["code"] in RESUMED}
    commands |= {f"node uncordon {one['name']}" for one in seen["nodes"] if one["availability"] in ("cordoned", "draining")}
    commands |= {f"vm start {one['name']}" for one in seen["vms"] if one["state"] == "stopped"}
    for command in commands:
        alpha.execute(f"blixard {command}", timeout=MAX_WAIT)
    mail = row(seen["vms"], "instance", "mail-0")
    found += [*errors, *commands, seen["reboots"], *seen["volumeJobs"], mail["previousStandby"]]
    found += [one for one in seen["updates"] if one["state"] != "rolled-back"]
    found += [one for one in seen["nodes"] if one["lease"] != "armed"]
    found += [one for one in seen["vms"] if one["state"] != "running" or one["migration"]]
    found += [mail] * ((mail["standby"] or {}).get("state") != "in-sync")
    found += [seen["survival"]] * (not seen["survival"]["survives"])
    return [one for one in found if one] or ["the service is down"] * (not is_served())


def settle():
    """Returns the primary, the standby and the third host."""
    wait_for("the cluster to heal", unsettled, [].__eq__, ROUND_TIMEOUT / 2)
    # The primary finds out that its standby has lost power only when a write times out.
    ledger.wait_for_writes()
    wait_for("the resync", unsettled, [].__eq__)
    wait_for_no_migration(hosts, "mail-0")
    ledger.reconnect()
    alpha.succeed("blixard volume verify mail --standby", timeout=MAX_WAIT)
    for witness in (observer, pulses, holders):
        witness.check()
    roles = wait_until_in_sync(hosts, "mail-0")
    return *roles, *(set(hosts) - set(roles))


def prepare_update(vm, number):
    runners = wanted["vms"][vm]["runners"]
    for host in hosts:
        wanted["vms"][vm]["runners"] = [add_changed_runner(host, one, f"echo {number} > share/note") for one in runners]
        host.succeed(f"echo {shlex.quote(json.dumps(wanted))} > /run/wanted.json")


def begin_restore(host, save, marker):
    earliest = ledger.mark()
    host.succeed(f"blixard {save}", timeout=MAX_WAIT)
    ledger.allow_rewind(earliest, ledger.mark())
    ledger.wait_for_writes()
    begin(host, f"{RESTORES[save]} --restart --yes && touch /srv/backup/{marker}")


def copy_state(host):
    start_all()
    return standby_of(host, "mail-0").get("state")


def inject(fault, victim, seconds):
    deadline = time.monotonic() + RESYNC_WAIT
    while (copy := copy_state(victim)) == "out-of-sync" and time.monotonic() < deadline:
        threading.Event().wait(0.1)
    counts.update([fault, f"a fault while the copy was {copy}"])
    log(f"{fault}: {victim.name}, {seconds} s, copy {copy}")
    if fault in KILLS:
        victim.execute(f"systemctl kill --kill-whom=main --signal=KILL {KILLS[fault]}")
        return
    if fault == "power cut":
        power.cut(victim)
    else:
        others = [host.name for host in hosts if host is not victim]
        network.partition([victim.name], *([others] if fault == "partition" else [[name] for name in others]))
    threading.Event().wait(seconds)
    network.heal()
    start_all()


def step(draw, commands, vm, roles):
    for command in commands:
        begin(draw.choice(roles), command.format(vm=vm, host=draw.choice(roles).name, other=draw.choice(roles[1:]).name))
        threading.Event().wait(draw.expovariate(2))
    for _ in range(draw.choice([0, 1, 1, 2])):
        threading.Event().wait(draw.uniform(0, 3))
        inject(draw.choice([*OUTAGES * 2, *KILLS]), draw.choice([roles[0], *roles]), draw.choice([1, 4, 12]))


def play(number, roles):
    draw = random.Random(f"{seed} {number}")
    vm = draw.choice(["mail", "mail", "web"])
    plan = [draw.sample(COMMANDS, draw.randint(1, 2)) for _ in range(steps)]
    if any("apply" in command for commands in plan for command in commands):
        prepare_update(vm, number)
    if is_restore := draw.random() < 0.2:
        begin_restore(draw.choice(roles), draw.choice(list(RESTORES)), number)
        del plan[0][0]
    for commands in plan:
        # During a restore, another snapshot would become the latest.
        step(draw, [command for command in commands if not (is_restore and command in RESTORES)], vm, roles)
    roles = settle()
    if is_restore:
        is_rewound = ledger.end_rewind()
        counts.update(["a restore took effect" if is_rewound else "a restore failed"])
        assert is_rewound or not (shared / str(number)).exists(), "a restore has reported success, and changed nothing"
    return roles


with subtest("a replicated guest writes records, and a service has a floating address"):
    start_all()
    wait_for_cluster(hosts)
    wait_for_leases(alpha)
    wanted = manifest(alpha)
    for spec in wanted["vms"].values():
        spec |= {"minHealthySeconds": 0, "probationSeconds": 5}
    wanted["vms"]["web"] = tunnels.attached(hosts, "web", wanted["vms"]["web"])
    wanted["services"] = {"web": {"network": "backend", "leaveSeconds": 0,
                                  "publish": [{"address": services.FLOATING, "port": 80, "guestPort": 80}]}}
    apply(alpha, wanted)
    roles = settle()

for number in range(1, rounds + 1):
    time_limit(ROUND_TIMEOUT * steps)
    with subtest(f"round {number}, with the volumes on {roles[0].name} and {roles[1].name}"):
        roles = play(number, roles)

for name, count in sorted(counts.items()):
    print(f"  {count:4} × {name}")
