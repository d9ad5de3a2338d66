"""Times the long operations through the CLI, each beside a peer or a floor, on a small and a ten times larger input.

BLIXARD_OPERATIONS selects entries of `OPERATIONS`, at the end. BLIXARD_SIZES_MIB sets the data in a volume.
"""

import contextlib
import itertools
import math
import sys
from pathlib import Path
from typing import NamedTuple

import manifests
import rendered_files
from guests.postgres import system_disk
from image import put
from isolation import UNIFIED, cpu_seconds
from network import run

sys.path.append(str(Path(__file__).parent))
from inputs.volumes import (
    MIB,
    add_disk,
    add_system_files,
    append_log,
    disk_traffic_mib,
    new_image,
    run_pgbench,
    write_through_qemu,
)

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "3"))
NIGHTS = int(os.environ.get("BLIXARD_NIGHTS", "7"))
SIZES_MIB = [int(size) for size in os.environ.get("BLIXARD_SIZES_MIB", "15 150").split()]
SHUTDOWN_SECONDS, STOPS_AT_ONCE = 4, 4
VMS = "/var/lib/blixard/vms"
# These paths are on delta. A peer writes to OUTPUT, and syncs it as Blixard does.
TARGET, REPOSITORY, OUTPUT, INPUTS = "/srv/backup", "/srv/repository", "/srv/output", "/srv/inputs"
RESTIC = f"restic --quiet --repo {REPOSITORY} --password-file /etc/blixard/cluster-secret --cache-dir /var/cache/restic"
SYNC = f"sync --file-system {OUTPUT}"
QEMU = """exec /usr/bin/qemu-system-x86_64 -machine microvm -bios {bios} -m 16 -nodefaults -display none \\
  -qmp unix:qmp.sock,server,nowait {monitor} \\
  -drive id=data,file=data.img,format=raw,if=none -device virtio-blk-device,drive=data"""
SLOW_GUEST = f"""PATH=/usr/bin
trap 'echo shutdown $(date +%s.%N) 1; sleep {SHUTDOWN_SECONDS}; echo shutdown $(date +%s.%N) -1; exit 0' TERM
tail -f /dev/null & wait"""
RECEIVER = "tar --extract --directory /var/lib/blixard && sync /var/lib/blixard/data.img && echo received"
workers = [delta, epsilon]
names = (f"vm{number}" for number in itertools.count())


class Cost(NamedTuple):
    wall_ms: float
    cpu_ms: float
    stored_kib: int


def cost_of(command, directory):
    """Runs a command on delta. The CPU time is that of both workers, so it includes jobs, relays, QEMU and systemd."""
    def counters():
        return 1000 * time.monotonic(), 1000 * sum(cpu_seconds(host.cgroups[UNIFIED]) for host in workers)

    def used_kib():
        return int(delta.succeed(f"du -sk {directory}").split()[0])

    delta.succeed(f"rm -rf {OUTPUT}; sync --file-system /srv /var/lib/blixard")
    used, before = used_kib(), counters()
    delta.succeed(command, timeout=ROUND_TIMEOUT)
    return Cost(*(now - then for now, then in zip(counters(), before, strict=True)), used_kib() - used)


class Comparison:
    """The rounds of one operation and its peer."""

    def __init__(self, what, peer, *, bytes_percent=None, cpu_gate=None):
        """`bytes_percent` is the threshold and the goal for the stored bytes, which each round must meet."""
        self.what, self.bytes_percent, self.cpu_gate = what, bytes_percent, cpu_gate
        self.sides = {"blixard": [], peer: []}

    def measure(self, command, peer_command, check="true"):
        """`check` fails if Blixard's result is wrong."""
        ours, theirs = self.sides.values()
        ours.append(cost_of(f"blixard {command}", TARGET))
        delta.succeed(check)
        theirs.append(cost_of(peer_command, REPOSITORY))

    def report(self):
        for title, field, gate in ("time", "wall_ms", None), ("CPU time", "cpu_ms", self.cpu_gate):
            rounds = {side: [[getattr(cost, field)] for cost in costs] for side, costs in self.sides.items()}
            report.ratio(f"{self.what}: {title}", rounds, gate=gate, goal=0.125)
        if self.bytes_percent:
            pairs = [(ours.stored_kib, theirs.stored_kib) for ours, theirs in zip(*self.sides.values(), strict=True)]
            title = f"{self.what}: bytes, % of restic's; KiB by round: {', '.join(f'{a}/{b}' for a, b in pairs)}"
            report.at_most(title, [100 * ours / theirs for ours, theirs in pairs], *self.bytes_percent, part=1)


def wait_until_running(count):
    wait_for("the VMs", lambda: [vm["state"] for vm in status(alpha)["vms"]], lambda seen: seen == ["running"] * count)


def declare(runners, **fields):
    """Replaces all VMs, and waits until the new ones run."""
    spec = {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False} | fields
    apply(alpha, manifest(alpha) | {"vms": {vm: spec | {"runners": [runner]} for vm, runner in runners.items()}})
    wait_until_running(len(runners))


def add_runner(vm, script):
    (runner,) = {add_stand_in_runner(host, vm, "qemu", script, 'kill "$MAINPID"') for host in workers}
    return runner


@contextlib.contextmanager
def running(vm, image):
    """Runs QEMU on an imported volume, with an empty target and repository. Yields the volume's path."""
    delta.succeed(f"rm -rf {TARGET}/* {REPOSITORY} && cp --archive /srv/empty-repository {REPOSITORY}")
    declare({vm: add_runner(vm, QEMU.format(bios=bios, monitor=OBSERVED))}, diskMiB=image.stat().st_size // MIB)
    monitor(delta, f"{VMS}/{vm}-0")
    yield f"{VMS}/{vm}-0/data.img"
    declare({})
    for host in workers:
        host.wait_until_fails("pgrep qemu-system", timeout=MAX_WAIT)
        host.succeed(f"rm -rf {VMS}/{vm}-0* {VMS}/.snapshots/{vm}-0 /var/lib/blixard/data.img")


def measure_volumes(mib):
    """Each round takes a new VM with system files from its import to its move."""
    original, changed = new_image(inputs / "original.img", mib), inputs / "changed.img"
    add_system_files(original, delta, mib)
    run("cp", "--sparse=always", str(original), str(changed))
    append_log(changed, mib / 100)
    delta.succeed(f"cd {INPUTS} && qemu-img convert -O qcow2 original.img original.qcow2")

    peers = {"import": "qemu-img", "first backup": "restic", "verify": "restic", "extract": "restic", "first snapshot": "cp",
             "further snapshot": "cp", "restore": "restic", "rollback": "cp", "move": "tar, TCP"}
    steps = {step: Comparison(f"{step}, {mib} MiB", peer) for step, peer in peers.items()}
    steps["first backup"].bytes_percent = (120, 100)
    traffic = []
    for vm in itertools.islice(names, ROUNDS):
        steps["import"].measure(f"volume import {vm} {INPUTS}/original.qcow2",
                                f"qemu-img convert -O raw {INPUTS}/original.qcow2 {OUTPUT} && {SYNC}")
        with running(vm, original) as volume:
            copy = f"cp --sparse=always {volume} {OUTPUT} && {SYNC}"
            steps["first backup"].measure(f"volume backup {vm}", f"{RESTIC} backup {volume}")
            steps["verify"].measure(f"volume verify {vm}", f"{RESTIC} check --read-data")
            steps["extract"].measure(f"volume extract {TARGET}/{vm}-0/*/data.img {OUTPUT}",
                                     f"{RESTIC} restore latest --sparse --target {OUTPUT} && {SYNC}",
                                     check=f"cmp {OUTPUT} {INPUTS}/original.img")
            steps["first snapshot"].measure(f"volume snapshot {vm} first", copy)

            # The IO is counted for one snapshot from a cold cache, and the time is taken for another from a warm one.
            write_through_qemu(delta, volume, changed)
            before = disk_traffic_mib(data_disk)
            delta.succeed(f"blixard volume snapshot {vm} cold")
            traffic.append(100 * (disk_traffic_mib(data_disk) - before) / mib)
            write_through_qemu(delta, volume, original)
            steps["further snapshot"].measure(f"volume snapshot {vm} warm", copy)

            delta.succeed(f"blixard vm stop {vm} --wait")
            steps["rollback"].measure(f"volume rollback {vm} cold --yes", copy, check=f"cmp {volume} {INPUTS}/changed.img")
            steps["restore"].measure(f"volume restore {vm} --yes",
                                     f"{RESTIC} restore latest --sparse --verify --target {OUTPUT} && {SYNC}",
                                     check=f"cmp {volume} {INPUTS}/original.img")
            delta.succeed(f"cp --sparse=always {volume} {INPUTS}/data.img")
            steps["move"].measure(f"vm move {vm} --to epsilon --yes", f"tar --create --sparse --directory {INPUTS} data.img "
                                  f"| socat -b {MIB} -t {ROUND_TIMEOUT} - TCP:epsilon:{PORT} | grep received")
            run("cmp", epsilon.path(volume), str(original))
    for step in steps.values():
        step.report()
    report.at_most(f"further snapshot, {mib} MiB: bytes read and written, % of the data", traffic, gate=25, goal=1)


def measure_nights(comparison, image, nights, change):
    """Backs up a running VM once, and then after each change. The last backup must equal the volume."""
    vm = next(names)
    delta.succeed(f"blixard volume import {vm} {INPUTS}/{image.name}")
    with running(vm, image) as volume:
        delta.succeed(f"blixard volume backup {vm}", f"{RESTIC} backup {volume}")
        for _ in range(nights):
            change()
            write_through_qemu(delta, volume, image)
            comparison.measure(f"volume backup {vm}", f"{RESTIC} backup {volume}")
        latest = json.loads(delta.succeed(f"blixard volume backups {vm} --json"))["backups"][-1]["name"]
        delta.succeed(f"blixard volume extract {TARGET}/{vm}-0/{latest}/data.img {OUTPUT} && cmp {OUTPUT} {volume}")
    comparison.report()


def measure_database(mib):
    """A unit of pgbench's scale has 100,000 accounts in 15 MiB, without the log. Each night updates 50 of them."""
    image, scale = new_image(inputs / "database.img", mib), math.ceil(mib / 15)
    run_pgbench(image, system_disk(), f"--initialize --scale {scale}")
    comparison = Comparison(f"a night of PostgreSQL, scale {scale}", "restic", bytes_percent=(50, 12.5), cpu_gate=0.5)
    night = f"--no-vacuum --transactions {50 * scale}"
    measure_nights(comparison, image, NIGHTS, lambda: run_pgbench(image, system_disk(), night))


def measure_appends(mib):
    image = new_image(inputs / "log.img", mib)
    add_system_files(image, delta, mib)
    comparison = Comparison(f"a night of appended data, {mib} MiB", "restic", bytes_percent=(120, 100))
    measure_nights(comparison, image, ROUNDS, lambda: append_log(image, mib / 20))


def measure_listing(count):
    vm, image = next(names), new_image(inputs / "empty.img", 0)
    comparison = Comparison(f"listing {count} backups", "a unit")
    delta.succeed(f"blixard volume import {vm} {INPUTS}/{image.name}")
    with running(vm, image):
        delta.succeed(*[f"blixard volume backup {vm}"] * count)
        for _ in range(ROUNDS):
            comparison.measure(f"volume backups {vm} --json > {OUTPUT}",
                               f"systemd-run --wait --pipe cat {TARGET}/{vm}-0/*/backup.json > {OUTPUT}",
                               check=f"jq --exit-status '.backups | length == {count}' {OUTPUT}")
    comparison.report()


def measure_task(lines):
    comparison = Comparison(f"a task that prints {lines} lines", "a unit")
    for _ in range(ROUNDS):
        comparison.measure(f"task run --memory 64 --wait -- seq {lines} > {OUTPUT}",
                           f"systemd-run --wait --pipe seq {lines} > {OUTPUT}", check=f"seq {lines} | cmp - {OUTPUT}")
    comparison.report()


def measure_drain(count):
    """The floor is the guests' shutdowns, four at a time. The workers take turns."""
    alpha.succeed("blixard node cordon epsilon")
    declare({vm: add_runner(vm, SLOW_GUEST) for vm in itertools.islice(names, count)})
    alpha.succeed("blixard node uncordon epsilon")
    times = []
    for host in itertools.islice(itertools.cycle(workers), ROUNDS):
        began = time.time()
        times.append([cost_of(f"blixard node drain {host.name} --yes", TARGET).wall_ms])
        alpha.succeed(f"blixard node uncordon {host.name}")
        wait_until_running(count)

        lines = host.succeed("journalctl --sync; journalctl --output=cat | grep -Eo 'shutdown [0-9.]+ -?1$'").splitlines()
        moments = sorted((float(at), int(step)) for _, at, step in map(str.split, lines) if float(at) > began)
        stopping = list(itertools.accumulate(step for _, step in moments))
        assert len(stopping) == 2 * count, f"a guest was killed before it had shut down: {moments}"
        assert max(stopping) >= min(count, STOPS_AT_ONCE), f"only {max(stopping)} guests shut down at once"
    declare({})
    floor_ms = 1000 * SHUTDOWN_SECONDS * math.ceil(count / STOPS_AT_ONCE)
    report.ratio(f"drain of {count} VMs: time", {"blixard": times, "floor": [[floor_ms]] * ROUNDS}, gate=None, goal=1)


OPERATIONS = {
    "volumes": (measure_volumes, SIZES_MIB),
    "database": (measure_database, SIZES_MIB),
    "appends": (measure_appends, SIZES_MIB),
    "listing": (measure_listing, [3, 30]),
    "task": (measure_task, [1000, 10000]),
    "drain": (measure_drain, [2, 20]),
}
selected = {name: OPERATIONS[name] for name in os.environ.get("BLIXARD_OPERATIONS", " ".join(OPERATIONS)).split()}

time_limit(1800)
data_disk, _ = (add_disk(host, "/var/lib/blixard") for host in workers)
inputs = add_disk(delta, "/srv") / "inputs"
# delta gets the backup directory of a host that the module has rendered with one. No backup is pruned during a run.
job = "blixard-volume-job-directory@.service"
put(delta.root / "etc/systemd/system" / job, rendered_files.load("an_incremental_backup_is_restored")["alpha"].units[job])
with (delta.root / "etc/blixard/config.toml").open("a") as config:
    config.write(f'\n[backups]\ndirectory = "{TARGET}"\nkeep = 1000\n')
manifests.remove(machines)
start_cluster()
alpha.succeed(*(f"blixard node cordon {server.name}" for server in servers))
delta.succeed(f"mkdir {TARGET} {INPUTS} && {RESTIC} init && cp --archive {REPOSITORY} /srv/empty-repository")
epsilon.succeed(f"systemd-run socat -b {MIB} -t {ROUND_TIMEOUT} TCP-LISTEN:{PORT},fork SYSTEM:'{RECEIVER}'")
epsilon.wait_until_succeeds(f"ss --no-header --listening --tcp sport = {PORT} | grep .", timeout=MAX_WAIT)
# A firmware of `hlt` instructions lets QEMU run without using CPU time.
(bios,) = {host.succeed(r"head -c 64K /dev/zero | tr '\0' '\364' > /run/bios; nix-store --add /run/bios").strip()
           for host in workers}

for name, (measure, sizes) in selected.items():
    for size in sizes:
        with subtest(f"{name}, {size}"):
            measure(size)
