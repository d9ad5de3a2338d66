"""A guest that QEMU paused for lack of space is shown as such, and resumes by itself once there is space."""

DISK = "/srv/disk"
IMAGE = f"{DISK}/data.img"
# The guest is a boot sector that writes to a new block of its disk at each timer tick.
CODE = bytes.fromhex(
    "31c0 8ed8 fb"  # xor ax, ax; mov ds, ax; sti
    "668306287c08"  # next: add dword [request.sector], 8
    "be207c b80043 b280 cd13"  # mov si, request; mov ax, 0x4300; mov dl, 0x80; int 0x13
    "f4 ebed"  # hlt; jmp next
)
REQUEST = bytes.fromhex("1000 0100 007c 0000")
BOOT_SECTOR = (CODE.ljust(32, b"\0") + REQUEST).ljust(510, b"\0") + b"\x55\xaa"
RUN = (
    f"ln -sf {IMAGE} data.img\n"
    "exec /usr/bin/qemu-system-x86_64 -accel tcg,tb-size=8 -m 16 -nodefaults -display none -qmp unix:db.sock,server,nowait"
    " -drive id=vda,format=raw,file=data.img,if=none -device virtio-blk-pci,drive=vda"
)


def written():
    return int(alpha.succeed(f"stat -c %b {IMAGE}"))


def wait_for_writes():
    before = written()
    wait_for("the guest to write", written, lambda blocks: blocks > before + 16)


def problems():
    return [problem for problem in status(alpha)["problemDetails"] if problem["code"] == "disk-full"]


def fill_disk():
    alpha.fail(f"cat /dev/zero > {DISK}/filler")
    assert "disk is full" in wait_for_state(alpha, "db-0", "paused")["reason"]


with subtest("the service does not run on a host without writable disks"):
    start_all()
    wait_for_cluster([alpha])
    alpha.wait_until_fails("systemctl is-active blixard-disk-watch")

with subtest("a guest whose image is a link to a full file system is shown as paused"):
    octal = "".join(f"\\{byte:o}" for byte in BOOT_SECTOR)
    alpha.succeed(
        f"mkdir -p {DISK} && mount -t tmpfs -o size=64m tmpfs {DISK}",
        f"printf '{octal}' > {IMAGE} && truncate -s 1G {IMAGE} && chown blixard-vm {IMAGE}",
        f"printf '[Service]\\nReadWritePaths={DISK}\\n' > /etc/systemd/system/blixard-vm@.service.d/disk.conf",
        "systemctl daemon-reload",
    )
    db = {"system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32, "memoryOverheadMiB": 256,
          "kvm": False}
    db |= {"failover": "manual", "runners": [add_stand_in_runner(alpha, "microvm-qemu-db", "qemu", RUN)]}
    apply(alpha, {"version": 1, "vms": {"db": db}})
    wait_for_writes()
    hypervisor = process(alpha, "db-0")
    fill_disk()
    (problem,) = wait_for("the problem", problems, bool)
    assert IMAGE in problem["message"] and "8 MiB" in problem["hint"], problem

with subtest("that file system has a warning, and systemd would restart a service that hangs"):
    wait_for("the warning", lambda: [problem["message"] for problem in status(alpha)["problemDetails"]],
             lambda seen: any(f"{IMAGE} on alpha is 100 % full" in message for message in seen))
    assert alpha.get_unit_property("blixard-disk-watch.service", "WatchdogUSec") == "30s"
    keepalive = ["blixard-disk-watch.service", "WatchdogTimestampMonotonic"]
    last = alpha.get_unit_property(*keepalive)
    wait_for("a keepalive", lambda: alpha.get_unit_property(*keepalive), lambda seen: seen != last, timeout=20)

with subtest("it resumes while the agent is down"):
    alpha.succeed("systemctl stop blixard", f"rm {DISK}/filler")
    wait_for_writes()
    alpha.succeed("systemctl start blixard")
    wait_for_cluster([alpha])
    wait_for_state(alpha, "db-0", "running")

with subtest("a resume fails while the disk is full"):
    fill_disk()
    assert "is still full" in alpha.fail("blixard vm resume db 2>&1")

with subtest("a user's pause outlasts the full disk"):
    alpha.succeed("blixard vm pause db", f"rm {DISK}/filler")
    before = written()
    # The service rewrites a missing record at each poll, after it has decided whether to resume.
    for _ in range(2):
        alpha.succeed("rm /run/blixard/vms/db-0.disk-full")
        alpha.wait_until_succeeds("test -e /run/blixard/vms/db-0.disk-full")
    assert written() == before
    assert wait_for_state(alpha, "db-0", "paused")["reason"] == "paused by a user"
    alpha.succeed("blixard vm resume db")
    wait_for_writes()
    assert process(alpha, "db-0") == hypervisor

with subtest("a forced stop ends the wait"):
    fill_disk()
    alpha.succeed("blixard vm stop db --force")
    wait_for("the problem to clear", problems, lambda seen: not seen)
