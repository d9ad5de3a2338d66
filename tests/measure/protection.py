"""Measures how long maintenance and crashes leave a writing guest unprotected, and what the relays read meanwhile.

The guest writes numbered records to 16 MiB of its replicated volumes. A further volume has the data that must not be read.
Its pause is compared with that of an idle guest, whose memory alone is migrated by hand.
"""

import statistics
import tempfile
from pathlib import Path

from ledger import NetworkLedger

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "5"))
SIZES_GIB = [int(size) for size in os.environ.get("BLIXARD_SIZES_GIB", "1 10").split()]
INSTANCE = "mail-0"
VMS = "/var/lib/blixard/vms"
COPY_TIMEOUT = 900
MIB = 1 << 20
# The threshold is this plus twice the changed chunks, which are left out.
MAX_READ_MIB = 64

workers = [delta, epsilon]
disk = tempfile.TemporaryDirectory(dir="/var/tmp")
for worker in workers:
    Path(disk.name, worker.name).mkdir()
    worker.writable_binds.append((Path(disk.name, worker.name), "/var/lib/blixard"))


def add_runner(host, gib):
    """The runner fills its volumes when it first starts."""
    fill = f"[ -e data.img ] || (head -c 16M /dev/zero | tee disk0.img > disk1.img; yes | head -c {gib}G > data.img)"
    drive = "-drive id=data,format=raw,file=data.img,if=none"
    volume = json.dumps({"image": "data.img", "sizeMiB": gib << 10, "autoCreate": False})
    change = (f"sed -i 's#^read -r boot.*#&\\n{fill}#; s#-chardev socket,id=rig,[^ ]*#{drive} {OBSERVED}#' bin/microvm-run"
              f" && echo '#: volume {volume}' >> bin/blixard-volumes")
    return add_changed_runner(host, original, change)


def pauses_by_hand():
    """Returns them in milliseconds."""
    change = "sed -i 's/mail-0/by-hand/g; s/BLIXARD_INCOMING-/1-/' bin/*"
    (runner,) = {add_changed_runner(host, add_runner(host, 0), change) for host in workers}
    start_by_hand(runner, workers[0])
    workers[0].wait_until_succeeds("journalctl --unit=by-hand | grep 'built-in shell'", timeout=MAX_WAIT)
    pauses = []
    for _ in range(ROUNDS):
        pauses.append(1000 * migrate_by_hand(runner, *workers)[0])
        workers.reverse()
    workers[0].succeed(f"systemctl stop by-hand && {runner}/bin/tap-down")
    return pauses


def events():
    return [json.loads(line) for line in alpha.succeed("blixard events --vm mail --json").splitlines()]


def relay_reads():
    """Returns the MiB that each relay process has read from files."""
    show = "systemctl show --value blixard-relay.service --property"
    counter = f"{show} InvocationID; sed -n 's/^rchar: //p' /proc/$({show} MainPID)/io"
    lines = {host.name: host.succeed(counter).splitlines() for host in workers}
    return {(name, process): int(read) / MIB for name, (process, read) in lines.items()}


def settle():
    wait_for("the copy", lambda: standby_of(alpha, INSTANCE), lambda seen: seen.get("state") == "in-sync", COPY_TIMEOUT)
    ledger.wait_for_writes(records=64)
    return wait_until_in_sync([alpha, *workers], INSTANCE)


def observe(operation):
    """Returns the seconds for which the copy was out of sync, the MiB that both relays have read, and the result."""
    time_limit(2 * COPY_TIMEOUT)
    roles = settle()
    first = events()[-1]["number"]
    before = relay_reads()
    result = operation(*roles)
    settle()
    read = sum(mib - before.get(process, 0) for process, mib in relay_reads().items())
    times = {kind: [one["at"] / 1000 for one in events() if one["number"] > first and one["kind"] == kind]
             for kind in ("out-of-sync", "in-sync")}
    return (max(times["in-sync"]) - min(times["out-of-sync"]) if times["out-of-sync"] else 0), read, result


def migrate_live(primary, standby):
    return 1000 * migrate_by_cluster(INSTANCE, primary, standby)[0]


def restart(primary, standby):
    alpha.succeed("blixard vm restart mail", timeout=ROUND_TIMEOUT)


def crash_standby(primary, standby):
    standby.crash()
    wait_for("the loss", lambda: standby_of(alpha, INSTANCE), lambda seen: seen["state"] != "in-sync")
    standby.start()


def crash_hypervisor(primary, standby):
    primary.succeed(f"systemctl kill --kill-whom=main --signal=KILL {unit(primary, INSTANCE)}")
    wait_for("the loss", lambda: standby_of(alpha, INSTANCE), lambda seen: seen["state"] != "in-sync")


def remove_vm():
    apply(alpha, manifest(alpha) | {"vms": {}})
    wait_for("the VM to be gone", lambda: status(alpha)["vms"], lambda seen: not seen)
    for host in workers:
        # The relay removes its status once it has set its copy aside.
        host.wait_until_fails(f"test -e /run/blixard/relay/status/{INSTANCE}.json", timeout=MAX_WAIT)
        host.succeed(f"rm -rf {VMS}/{INSTANCE}*")
    wait_for("its volumes to be gone", lambda: alpha.succeed("blixard volume ls --json"), lambda seen: INSTANCE not in seen)


network.attach_rig()
start_cluster()
for server in servers:
    alpha.succeed(f"blixard node cordon {server.name}")
original = delta.succeed("ls -d /nix/store/*-microvm-qemu-mail-0").strip()
by_hand = statistics.median(pauses_by_hand())
print(f"the pause by hand is {by_hand:.1f} ms")

for gib in SIZES_GIB:
    print(f"{gib} GiB of data")
    time_limit(2 * COPY_TIMEOUT)
    (runner,) = {add_runner(host, gib) for host in workers}
    fields = {"runners": [runner], "memoryMiB": 128, "diskMiB": (gib << 10) + 32, "volumes": {"replicas": 2}}
    apply(alpha, manifest(alpha) | {"vms": {"mail": manifest(alpha)["vms"]["web"] | fields}})
    ledger = NetworkLedger(workers, INSTANCE, is_always_busy=True)
    for name, operation in {"a live migration": migrate_live, "a clean restart": restart}.items():
        seconds, reads, pauses = zip(*(observe(operation) for _ in range(ROUNDS)), strict=True)
        report.at_most(f"unprotected time after {name}, s", seconds, gate=2, goal=0, part=1)
        report.at_most(f"data read after {name}, MiB", reads, gate=MAX_READ_MIB, goal=16, part=1)
        if operation is migrate_live:
            report.at_most("the pause beyond that by hand, ms", [pause - by_hand for pause in pauses], gate=100, goal=30)
    report.at_most("data read after the standby's crash, MiB", [observe(crash_standby)[1]], gate=MAX_READ_MIB, goal=32)
    seconds, read, _ = observe(crash_hypervisor)
    print(f"after a crash of QEMU: unprotected for {seconds:.1f} s, {read:.0f} MiB read")
    alpha.succeed("blixard volume verify mail --standby", timeout=COPY_TIMEOUT)
    ledger.check()
    ledger.close()
    remove_vm()
