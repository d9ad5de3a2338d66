"""Measures the downtime of an update of a guest with a database: with `snapshotBeforeUpdate`, a restore point, or neither.

The time runs from the request to shut down until the new guest answers a query. BLIXARD_SIZES_MIB sets the data in the
volume.
"""

import itertools

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "3"))
SIZES_MIB = [int(size) for size in os.environ.get("BLIXARD_SIZES_MIB", "100 1000").split()]
IMAGE = "/var/lib/blixard/vms/shop-0/data.img"
NO_POINTS = {"restorePoints": {"hourly": 0, "daily": 0}}
# Each side's change to the runner, and its fields of the VM.
SIDES = {"with a snapshot": ("touch bin/blixard-snapshot-before-update", NO_POINTS), "with a point": ("true", {}),
         "without": ("true", NO_POINTS)}
releases = itertools.count()


def declare(change, fields):
    """Deploys a new release, and returns once its guest has started."""
    note = f"echo {next(releases)} > share/microvm/note; {change}"
    runner = add_changed_runner(delta, original, note)
    shop = manifest(alpha)["vms"]["web"] | {"runners": [runner], "diskMiB": 32 + max(SIZES_MIB), "host": "delta"}
    apply(alpha, manifest(alpha) | {"vms": {"shop": shop | fields | {"minHealthySeconds": 0, "probationSeconds": 0}}})
    delta.wait_until_succeeds(f"grep {runner} /run/blixard/vms/shop-0.booted", timeout=ROUND_TIMEOUT)


def downtime_ms(change, fields):
    sql(delta, "shop-0", "INSERT INTO orders VALUES (randomblob(100000))")
    declare(change, fields)
    sql(delta, "shop-0", "SELECT count(*) FROM orders")
    answered_at = time.time()
    wait_for_state(alpha, "shop-0", "running")
    requested_at = delta.succeed("journalctl --output=short-unix --grep change=stop --lines=1").split()[0]
    return 1000 * (answered_at - float(requested_at))


def percent_read():
    metadata = json.loads(delta.succeed("cat $(ls -dt /var/lib/blixard/vms/.snapshots/shop-0/*/backup.json | head -1)"))
    return 100 * metadata["incremental"]["read_bytes"] / metadata["allocated_bytes"]


time_limit(900)
start_cluster()
original = delta.succeed("ls -d /nix/store/*-microvm-qemu-shop-0").strip()
declare("true", NO_POINTS)
sql(delta, "shop-0", "CREATE TABLE orders (item)")
for mib in SIZES_MIB:
    # The data lie beyond the guest's file system, which an emulated guest would take minutes to fill.
    alpha.succeed("blixard vm stop shop --wait", timeout=MAX_WAIT)
    delta.succeed(f"head -c {mib}M /dev/urandom | dd of={IMAGE} bs=1M seek=32 iflag=fullblock conv=notrunc,fsync")
    alpha.succeed("blixard vm start shop")

    times, reads = {side: [] for side in SIDES}, []
    for _ in range(ROUNDS):
        for side, (change, fields) in SIDES.items():
            times[side].append([downtime_ms(change, fields)])
        reads.append(percent_read())
    for side in ("with a snapshot", "with a point"):
        sides = {name: times[name] for name in (side, "without")}
        report.ratio(f"downtime of an update, {mib} MiB", sides, gate=None, goal=1)
    report.at_most(f"data read during the downtime, {mib} MiB, %", reads, gate=25, goal=1, part=1)
