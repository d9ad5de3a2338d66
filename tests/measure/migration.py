"""Measures live migrations against those of an identical guest that QEMU's monitor drives over plain TCP.

The guests have 1 GiB of memory, of which 768 MiB hold data. Both sides are limited to 100 MiB/s. The pause lasts
from QEMU's STOP event on the source until its RESUME event on the target. The total time includes the target's start.
"""

import socket
from functools import partial

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "7"))
WORKLOAD = "yes | head -c 4m > /a; while :; do dd if=/a of=/b bs=1M conv=notrunc 2> /dev/null; sleep 0.1; done\n"


def compare(pause_gate):
    sides = {"blixard": partial(migrate_by_cluster, "cache-0"), "by hand": partial(migrate_by_hand, unmanaged)}
    pauses, totals = {side: [] for side in sides}, {side: [] for side in sides}
    for _ in range(ROUNDS):
        time_limit(ROUND_TIMEOUT)
        for side, move in sides.items():
            pause, total = move(*workers)
            pauses[side].append([1000 * pause])
            totals[side].append([1000 * total])
        workers.reverse()
    report.ratio("the pause", pauses, gate=pause_gate, goal=1.1)
    extra = [ours - theirs for [ours], [theirs] in zip(*pauses.values(), strict=True)]
    report.at_most("the pause beyond that of the migration by hand, ms", extra, gate=50, goal=50)
    report.ratio("the total time", totals, gate=1.3, goal=1.3)


workers, unmanaged = start_twin_guests(memory_mib=1024, data_mib=768)

# QEMU has next to nothing to send during this pause, so a ratio would compare the handover with almost nothing.
print("an idle guest, on a link without a limit")
compare(pause_gate=None)

print("a guest that rewrites 4 MiB ten times per second, on a gigabit link")
for host in workers:
    host.succeed("tc qdisc add dev $(ls /sys/class/net/br0/brif | grep -v ^vm-) root tbf rate 1gbit burst 128k latency 5ms")
for directory in (MANAGED, UNMANAGED):
    with socket.socket(socket.AF_UNIX) as console:
        console.connect(str(workers[0].path(f"{directory}/console.sock")))
        console.sendall(WORKLOAD.encode())
        workers[0].wait_until_succeeds(f"grep done {directory}/console.log", timeout=MAX_WAIT)
compare(pause_gate=1.5)
