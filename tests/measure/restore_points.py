"""Measures the space that a month of hourly restore points takes, for a database's writes and for incompressible ones.

Each volume has about 64 MiB of data, which the host changes itself while the VM is stopped. Only the schedule's unit sees
the hours pass.
"""

import random
import sqlite3
from pathlib import Path

from clock import give_own_clock, set_clock

HOURS = 30 * 24
DATA_BYTES = 64 << 20
BLOCK_BYTES = 64 << 10
ROWS = 450_000
VMS = "/var/lib/blixard/vms"
UNIT = "blixard-restore-points.service"
chance = random.Random(1)


def order():
    return (chance.randrange(10_000), f"item {chance.randrange(5_000)} " * 8, chance.random())


def write_orders(path, hour):
    """Each hour, updates 0.1 % of the rows at random, and adds a fifth as many."""
    database = sqlite3.connect(path)
    with database:
        if hour == 0:
            database.execute("CREATE TABLE orders (customer, item, price)")
            database.execute("CREATE INDEX by_customer ON orders (customer)")
        database.executemany("INSERT INTO orders VALUES (?, ?, ?)", (order() for _ in range(ROWS // 5000 if hour else ROWS)))
        changes = [(chance.random(), chance.randrange(ROWS)) for _ in range(ROWS // 1000)]
        database.executemany("UPDATE orders SET price = ? WHERE rowid = ?", changes)
    database.close()


def write_noise(path, hour):
    """Each hour, overwrites 1 % of the blocks at random."""
    blocks = range(DATA_BYTES // BLOCK_BYTES)
    with Path(path).open("r+b") as image:
        for block in chance.sample(blocks, len(blocks) // 100) if hour else blocks:
            image.seek(block * BLOCK_BYTES)
            image.write(chance.randbytes(BLOCK_BYTES))


def allocated_bytes(path):
    return int(alpha.succeed(f"du --summarize --block-size=1 {path}").split()[0])


WRITERS = {"database": write_orders, "incompressible": write_noise}
time_limit(3600)
give_own_clock(alpha, UNIT)
start_cluster()
base = manifest(alpha)["vms"]["web"] | {"host": "alpha", "diskMiB": 100, "memoryMiB": 32, "stopTimeoutSeconds": 1}
guest = "[ -e data.img ] || echo > data.img; exec tail --follow /dev/null"
vms = {vm: base | {"runners": [add_stand_in_runner(alpha, vm, "qemu", guest)]} for vm in WRITERS}
apply(alpha, manifest(alpha) | {"vms": vms})
for vm in WRITERS:
    alpha.wait_until_succeeds(f"blixard volume ls | grep {vm}-0", timeout=MAX_WAIT)
    alpha.succeed(f"blixard vm stop {vm} --wait", f"truncate --size=0 {VMS}/{vm}-0/data.img", timeout=MAX_WAIT)

percents = {vm: [] for vm in WRITERS}
for hour in range(HOURS):
    for vm, write_hour in WRITERS.items():
        write_hour(alpha.path(f"{VMS}/{vm}-0/data.img"), hour)
    set_clock(alpha, hour * 3600)
    alpha.succeed(f"systemctl start {UNIT}", timeout=MAX_WAIT)
    for vm in WRITERS:
        percents[vm].append(100 * allocated_bytes(f"{VMS}/.snapshots/{vm}-0") / allocated_bytes(f"{VMS}/{vm}-0"))

for vm in WRITERS:
    points = alpha.succeed(f"ls {VMS}/.snapshots/{vm}-0").split()
    print(f"{vm}: {len(points)} points from {points[0]} to {points[-1]} take {percents[vm][-1]:.0f} % of the data")
    report.at_most(f"the most space of the points, {vm}, % of the data", percents[vm], gate=200, goal=200, part=1)
