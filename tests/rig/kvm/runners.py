"""Runners of BusyBox guests that use KVM, with the machine type and devices of microvm.nix's QEMU runner."""

import json
import shutil
from dataclasses import dataclass
from pathlib import Path

from image import put
from network import run
from store import address, mac

from kvm.heartbeats import PORT, RIG_ADDRESS
from kvm.system import archive, fill_initrd

GUEST = Path(__file__).resolve().parent / "guest"
SHARED_SCRIPTS = [GUEST.parents[1] / "microvm/guest" / name for name in ("database", "sql", "stop")]
SOURCES = [*GUEST.iterdir(), *SHARED_SCRIPTS]
MODULES = ["virtio_mmio", "virtio_blk", "virtio_net", "virtio-rng", "vmw_vsock_virtio_transport", "crc32c", "ext4"]
PROGRAMS = ["/usr/bin/socat", "/usr/bin/sqlite3", "/usr/sbin/dropbear"]
MEMORY_MIB = 192
VOLUME_MIB = 32
MOUNT_POINT = "/mnt/vms"


@dataclass(frozen=True)
class Guest:
    instance: str
    volume: str | None = None  # the image of its database
    macvtap_link: str | None = None  # without one, the guest has a tap
    vsock_cid: int | None = None


GUESTS = [
    Guest("web-0"),
    Guest("db-0", macvtap_link="eth1", vsock_cid=7),
    Guest("shop-0", volume="data.img"),
    Guest("vault-0", volume=f"{MOUNT_POINT}/blixard/vault-0/data.img"),
]


def add_to_store(root: Path, kernel: Path) -> dict[str, str]:
    """Adds the runners to the Nix store in `root`, and returns their paths by instance."""
    tree = root / "tmp/initrd"
    fill_initrd(root, tree, MODULES, PROGRAMS)
    shutil.copy(GUEST / "init", tree)
    put(tree / "etc/inittab", (GUEST / "inittab").read_text())
    for script in SHARED_SCRIPTS:
        put(tree / "bin" / script.name, script.read_text(), 0o755)
    (root / "tmp/guest").mkdir()
    (root / "tmp/guest/initrd").write_bytes(archive(root, tree))
    shutil.copy(kernel, root / "tmp/guest/kernel")
    boot = _add(root, "guest")

    for guest in GUESTS:
        for path, text in _files(guest, boot).items():
            put(root / f"tmp/microvm-qemu-{guest.instance}" / path, text + "\n", 0o755)
    return {guest.instance: _add(root, f"microvm-qemu-{guest.instance}") for guest in GUESTS}


def _add(root: Path, name: str) -> str:
    return run("unshare", f"--root={root}", "--mount-proc", "nix-store", "--add", f"/tmp/{name}").split()[-1]


def _files(guest: Guest, boot: str) -> dict[str, str]:
    interface = f"vm-{guest.instance}"
    files = {
        "bin/microvm-run": _run_script(guest, boot),
        "bin/microvm-shutdown": _shutdown_script(guest),
        "share/microvm/hypervisor": "qemu",
        "share/microvm/tap-flags": "vnet_hdr",
    }
    if guest.macvtap_link:
        files["share/microvm/macvtap-interfaces"] = f"{interface} {mac(guest.instance)} {guest.macvtap_link} bridge"
    else:
        files["share/microvm/tap-interfaces"] = interface
    if guest.vsock_cid:
        files["share/microvm/vsock-cid"] = str(guest.vsock_cid)
    if guest.volume and guest.volume.startswith(MOUNT_POINT):
        storage = {"mountPoint": MOUNT_POINT, "images": [{"path": guest.volume, "autoCreate": True}]}
        files["bin/blixard-shared-storage"] = f"#: storage {json.dumps(storage)}"
    elif guest.volume:
        volume = {"image": guest.volume, "sizeMiB": VOLUME_MIB, "autoCreate": True}
        files["bin/blixard-volumes"] = f"#: volume {json.dumps(volume)}"
    return files


def _run_script(guest: Guest, boot: str) -> str:
    name = guest.instance
    lines = [
        "#!/bin/bash",
        "set -euo pipefail",
        'run="$HOSTNAME-$SRANDOM"',
        f'[ -n "${{BLIXARD_INCOMING-}}" ] || echo "{name} $run 0" > /dev/udp/{RIG_ADDRESS}/{PORT}',
        "[ -e login.pub ] || printf '%4095s\\n' > login.pub",
    ]
    parameters = ("console=ttyS0 reboot=t panic=-1 quiet mitigations=off nokaslr cryptomgr.notests apparmor=0 "
                  f"instance={name} run=$run address={address(name)} rig={RIG_ADDRESS}:{PORT}")
    qemu = [
        f'exec -a "microvm@{name}" /usr/bin/qemu-system-x86_64 -name {name}',
        "-M microvm,accel=kvm:tcg,acpi=on,mem-merge=on,pcie=off,pic=off,pit=off,rtc=on,usb=off",
        f"-m {MEMORY_MIB}M -smp 1 -enable-kvm -cpu host,+x2apic,-sgx",
        f"-nodefaults -no-user-config -no-reboot -nographic -sandbox on -qmp unix:{name}.sock,server,nowait",
        f'-kernel {boot}/kernel -initrd {boot}/initrd -append "{parameters}"',
        "-chardev stdio,id=stdio,signal=off -serial chardev:stdio -device virtio-rng-device -device i8042",
    ]
    drives = ["file=login.pub,read-only=on"]
    if guest.volume:
        create = f"truncate -s {VOLUME_MIB}M '{guest.volume}'; /usr/sbin/mkfs.ext4 -q '{guest.volume}'"
        lines.append(f"if [ ! -e '{guest.volume}' ]; then {create}; fi")
        drives.insert(0, f"file={guest.volume},read-only=off")
    for letter, drive in zip("ab", drives, strict=False):
        qemu.append(f"-drive id=vd{letter},format=raw,{drive},if=none,aio=io_uring,discard=unmap")
        qemu.append(f"-device virtio-blk-device,drive=vd{letter}")
    if guest.macvtap_link:
        lines.append(f"exec 3<>/dev/tap$(< /sys/class/net/vm-{name}/ifindex)")
        qemu.append("-netdev tap,id=net,fd=3")
    else:
        qemu.append(f"-netdev tap,id=net,ifname=vm-{name},script=no,downscript=no")
    qemu.append(f"-device virtio-net-device,netdev=net,mac={mac(name)}")
    if guest.vsock_cid:
        qemu.append(f"-device vhost-vsock-device,guest-cid={guest.vsock_cid}")
    return "\n".join([*lines, " ".join(qemu)])


def _shutdown_script(guest: Guest) -> str:
    keys = [{"type": "qcode", "data": key} for key in ("ctrl", "alt", "delete")]
    requests = [{"execute": "qmp_capabilities"}, {"execute": "send-key", "arguments": {"keys": keys}}]
    text = "".join(map(json.dumps, requests))
    return f"#!/bin/sh\necho '{text}' | /usr/bin/socat STDIO UNIX:{guest.instance}.sock,shut-none"
