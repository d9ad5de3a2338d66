"""Measures backups and snapshots of a running QEMU's sparse 1 TiB volume against those of a 1 GiB one with the same 64 MiB.

restic reads its input as a stream, so its rate for holes is measured on a volume of 4 GiB.
"""

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "5"))
SIZES = {"large": "1T", "small": "1G", "holes": "4G"}
QEMU = """
    head -c 64M /dev/urandom > data.img && truncate -s {size} data.img
    exec qemu-system-x86_64 -machine microvm -m 32 -S -nodefaults -nographic -qmp unix:qmp.sock,server,nowait \\
        -drive id=data,file=data.img,format=raw,if=none -device virtio-blk-device,drive=data
"""


def declaration(name, size):
    runner = add_stand_in_runner(alpha, name, "qemu", QEMU.format(size=size), 'kill "$MAINPID"')
    return {"runners": [runner], "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "kvm": False,
            "diskMiB": 64, "host": "alpha"}


def run_only(*names):
    """The host has room for two VMs."""
    apply(alpha, manifest(alpha) | {"vms": {name: declaration(name, SIZES[name]) for name in names}})
    for name in names:
        socket = f"/var/lib/blixard/vms/{name}-0/qmp.sock"
        alpha.wait_until_succeeds(f"test -S {socket} && blixard volume ls | grep {name}-0", timeout=60)


def milliseconds(command):
    began = time.monotonic()
    alpha.succeed(command, timeout=MAX_WAIT)
    return 1000 * (time.monotonic() - began)


start_cluster()
alpha.succeed("mkdir /srv/directory")
run_only("small", "holes")
alpha.succeed("blixard volume backup small holes", timeout=MAX_WAIT)
extra = [milliseconds("blixard volume backup holes") - milliseconds("blixard volume backup small") for _ in range(3)]
print(f"restic, seconds for each GiB of holes: {[round(each / 3000, 2) for each in extra]}")
# Otherwise the volume would keep its reservation.
alpha.succeed("truncate -s 1M /var/lib/blixard/vms/holes-0/data.img")
run_only("small", "large")
for what, command in {"a directory backup": "backup {} --to /srv/directory --keep 1", "a snapshot": "snapshot {}"}.items():
    times = {"large": [], "small": []}
    for _ in range(ROUNDS):
        for name, rounds in times.items():
            rounds.append([milliseconds(f"blixard volume {command.format(name)}")])
    report.ratio(what, times, gate=2, goal=1.5)
assert "pause" not in alpha.succeed("blixard events"), "the volumes were not read through QEMU"
