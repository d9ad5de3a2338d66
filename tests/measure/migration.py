"""Measures live migrations against those of an identical guest that QEMU's monitor drives over plain TCP.

The guests have 1 GiB of memory, of which 768 MiB hold data. Both sides have Blixard's default limits. The pause lasts
from QEMU's STOP event on the source until its RESUME event on the target. The total time includes the target's start.
"""

import socket
from functools import partial

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "7"))
WORKLOAD = "yes | head -c 4m > /a; while :; do dd if=/a of=/b bs=1M conv=notrunc 2> /dev/null; sleep 0.1; done\n"
MANAGED = "/var/lib/blixard/vms/cache-0"


def add_runners(host):
    """Returns the runner of the cluster's guest, and that of the other."""
    data = host.succeed("head -c 768M < <(yes) > /var/tmp/data && nix-store --add /var/tmp/data && rm /var/tmp/data").strip()
    arguments = f"-device loader,file={data},addr=0x8000000,force-raw=on {OBSERVED}"
    console = "socket,id=stdio,path=console.sock,server=on,wait=off,logfile=console.log"
    edits = (f"/BLIXARD_INCOMING/d; s/-m 128M/-m 1024M/; s|-chardev socket,id=rig,[^ ]*|{arguments}|; "
             f"s|stdio,id=stdio,signal=off|{console}|")
    change = f"sed -i '{edits}' bin/microvm-run"
    managed = add_changed_runner(host, host.succeed("ls -d /nix/store/*-microvm-qemu-cache-0").strip(), change)
    return managed, add_changed_runner(host, managed, "sed -i s/cache-0/by-hand/g bin/*")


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


start_cluster()
workers = [delta, epsilon]
((managed, unmanaged),) = {add_runners(host) for host in workers}
for server in servers:
    alpha.succeed(f"blixard node cordon {server.name}")
spec = manifest(alpha)["vms"]["web"] | {"runners": [managed], "memoryMiB": 1024, "memoryOverheadMiB": 1024}
apply(alpha, manifest(alpha) | {"vms": {"cache": spec}})
if wait_for_vm(workers, "cache-0") is epsilon:
    workers.reverse()
start_by_hand(unmanaged, workers[0])
for directory in (MANAGED, UNMANAGED):
    workers[0].wait_until_succeeds(f"grep 'built-in shell' {directory}/console.log", timeout=MAX_WAIT)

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
