"""The time and the IO until the hypervisor of a test copy runs, for a running VM with 4 GiB of data in a volume of 500 GiB.

The volume is on this machine's /var/tmp. IO is what all of the host's Blixard and QEMU processes read and write.
"""

import tempfile

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "5"))
VOLUMES = "/var/lib/blixard/vms"
RUN = """/usr/bin/truncate -s 500G data.img
exec /usr/bin/qemu-system-x86_64 -accel tcg -m 16 -nodefaults -display none -qmp unix:db.sock,server,nowait \\
  -drive id=vda,format=raw,file=data.img,if=none -device virtio-blk-pci,drive=vda"""
TRY = "systemd-run --collect --unit try sh -c 'exec blixard vm try db 0<> /run/keys'"


def bytes_by_process():
    counters = "$(grep '^[rw]char' /proc/$pid/io | cut -d: -f2)"
    script = f"for pid in $(pgrep 'blixard|qemu-system'); do echo $pid {counters}; done"
    rows = [line.split() for line in alpha.succeed(script).splitlines()]
    return {pid: sum(map(int, counts)) for pid, *counts in rows}


time_limit(300)
with tempfile.TemporaryDirectory(dir="/var/tmp") as disk:
    os.chmod(disk, 0o755)
    alpha.writable_binds.append((disk, VOLUMES))
    for host in servers:
        host.start()
    wait_for_cluster(servers)
    db = {"runners": [add_stand_in_runner(alpha, "db", "qemu", RUN)], "host": "alpha", "memoryMiB": 64, "diskMiB": 1}
    apply(alpha, manifest(alpha) | {"vms": {"db": manifest(alpha)["vms"]["web"] | db}})
    wait_for_state(alpha, "db-0", "running")
    alpha.wait_until_succeeds("blixard volume ls | grep db-0 && pgrep --count qemu-system | grep -x 1")
    alpha.succeed(f"mkfifo /run/keys; dd if=/dev/urandom of={VOLUMES}/db-0/data.img bs=1M count=4096 conv=notrunc,fsync")
    times, amounts = [], []
    for _ in range(ROUNDS):
        before = bytes_by_process()
        began = time.monotonic()
        alpha.succeed(TRY)
        alpha.wait_until_succeeds("pgrep --count qemu-system | grep -x 2")
        times.append(1000 * (time.monotonic() - began))
        amounts.append(sum(now - before.get(pid, 0) for pid, now in bytes_by_process().items()) / 2**20)
        alpha.succeed("systemctl kill --signal INT try")
        alpha.wait_until_fails("systemctl is-active try")
report.at_most("until the copy's hypervisor runs, ms", times, gate=5000, goal=1000)
report.at_most("IO until then, MiB", amounts, gate=64, goal=8)
