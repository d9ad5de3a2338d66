"""The Debian root that every host has as its read-only lower layer, and the parts that a microVM is made of.

Both come from mmdebstrap (about 20 s, downloads), so a machine needs neither Nix nor QEMU of its own. Nothing
of the machine's own configuration leaks in.
"""

import lzma
import os
import re
import shutil
import struct
import subprocess
from pathlib import Path

from cache import digest, obtain, tell

SUITE = "bookworm"
PACKAGES = """
    systemd systemd-sysv dbus iproute2 iputils-ping curl netcat-openbsd procps util-linux ca-certificates
    nix-bin socat busybox-static openssh-client dropbear-bin sqlite3 e2fsprogs
    fdisk qemu-utils xz-utils avahi-daemon libnss-mdns nftables rclone
""".split()
KERNEL = "linux-image-amd64"

# Units that expect hardware or a network to the outside, or that only cost time.
MASKED = """
    getty@tty1.service console-getty.service getty-static.service systemd-logind.service systemd-timesyncd.service
    systemd-networkd.service systemd-networkd-wait-online.service systemd-resolved.service systemd-hwdb-update.service
    systemd-update-utmp.service systemd-update-utmp-runlevel.service dev-hugepages.mount e2scrub_reap.service
    apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer fstrim.timer
    systemd-tmpfiles-clean.timer avahi-daemon.service avahi-daemon.socket systemd-sysusers.service systemd-initctl.socket
    systemd-tmpfiles-setup-dev.service systemd-remount-fs.service systemd-user-sessions.service dev-mqueue.mount
    sys-fs-fuse-connections.mount
""".split()

# Two things must be right before systemd looks at them. With --network-namespace-path, /sys shows the interfaces of the
# rig instead of the host's own. It is to say which machine this is, as firmware does. And the v1 controllers are mounted read-only: systemd ignores, for good, those that it
# can't write, and then MemoryMax=, CPUQuota= and TasksMax= limit nothing.
FIRST_PROCESS = """#!/bin/sh
mkdir /run/sys && mount -t sysfs sysfs /run/sys
for d in class/net devices/virtual/net; do mount --bind /run/sys/$d /sys/$d; done
umount /run/sys && rmdir /run/sys
mount -t tmpfs tmpfs /sys/firmware && mkdir -p /sys/firmware/devicetree/base
echo "$container_uuid" > /sys/firmware/devicetree/base/serial-number
for c in memory cpu cpuacct pids; do
  [ ! -d /sys/fs/cgroup/$c ] || mount -o remount,bind,rw /sys/fs/cgroup/$c
done
# Each sandbox of a service reads the list of mounts some fifty times.
for d in cgroup/blkio cgroup/freezer cgroup/cpuset; do umount /sys/fs/$d 2>/dev/null; done
while umount /run/host/os-release 2>/dev/null || umount /run/host/incoming 2>/dev/null; do :; done
exec /lib/systemd/systemd "$@"
"""

FILES = {
    # A scenario gives it to its guest.
    "etc/saved-files.sh": (Path(__file__).parents[2] / "modules/guest/saved-files.sh").read_text(),
    "etc/systemd/journald.conf.d/rig.conf": "[Journal]\nRateLimitIntervalSec=0\nSystemMaxUse=64M\n",
    "etc/systemd/system.conf.d/rig.conf": "[Manager]\nDefaultTimeoutStopSec=10s\nShowStatus=no\n",
    # As on NixOS: a service that may not write to the store asks the daemon.
    "etc/systemd/system/nix-daemon.socket": """[Unit]
Description=Nix Daemon Socket
[Socket]
ListenStream=/nix/var/nix/daemon-socket/socket
""",
    "etc/systemd/system/nix-daemon.service": """[Unit]
Description=Nix Daemon
Requires=nix-daemon.socket
[Service]
ExecStart=/usr/bin/nix-daemon --daemon
KillMode=process
""",
    # No build users, no substituters: the store is what the rig puts there.
    "etc/nix/nix.conf": "experimental-features = nix-command flakes\nsandbox = false\nbuild-users-group =\nsubstituters =\n",
    "etc/machine-id": "",  # filled in per host, from nspawn's --uuid
}

# SUITE has QEMU 7.2, which cannot replicate volumes, and the old virtiofsd, which takes other options and requires root.
# Its restic cannot wait for a lock.
NEWER_SUITE = "trixie"
NEWER_PACKAGES = ["qemu-system-x86", "ovmf", "virtiofsd", "restic"]
LOADER = "/usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2"

# virtiofsd comes with its own libraries, and its loader is named after it, which gives the process its name.
VIRTIOFSD_LIBRARIES = "libc.so.6 libm.so.6 libgcc_s.so.1 libcap-ng.so.0 libseccomp.so.2".split()
VIRTIOFSD = """#!/bin/sh
top=/usr/lib/virtiofsd
exec $top/virtiofsd --library-path $top $top/program "$@"
"""

# What services.blixard makes on NixOS: the group that may use the agent's socket, and the users of its services.
ACCOUNTS = """
    getent group kvm >/dev/null || groupadd --system kvm
    groupadd --system blixard
    useradd --system --gid kvm --no-create-home --home-dir /var/empty --shell /usr/sbin/nologin blixard-vm
    useradd --system --user-group --no-create-home --home-dir /var/empty --shell /usr/sbin/nologin blixard-task
    useradd --system --gid blixard --no-create-home --home-dir /var/empty --shell /usr/sbin/nologin blixard-due
"""

# In dependency order: the guest's /init inserts them as they come.
GUEST_MODULES = """
    virtio_ring virtio virtio_mmio virtio_blk failover net_failover virtio_net virtio-rng button evdev qemu_fw_cfg
    netfs fscache 9pnet 9pnet_virtio 9p fuse virtiofs
""".split()
# Only a guest whose volumes have a file system loads these. They would not fit in the initrd of a guest with the least memory.
EXT4_MODULES = "crc32c_generic crc16 mbcache jbd2 ext4".split()
# For a guest that has a serial port to the rig.
PORT_MODULES = ["virtio_console"]
GUEST_FIRMWARE = ["qemu/qboot.rom", "qemu/linuxboot_dma.bin", "qemu/pvh.bin", "qemu/kvmvapic.bin", "seabios/bios-256k.bin",
                  "seabios/vgabios-stdvga.bin"]
# Where the hosts have the directory FV of nixpkgs' OVMF.
UEFI_FIRMWARE = "usr/share/OVMF"

# The hook runs outside of the new root, with apt set up as mmdebstrap has it (mirror, proxy, lists).
DOWNLOAD_KERNEL = f"""
    cd "$1/opt"; export APT_CONFIG=$MMDEBSTRAP_APT_CONFIG
    apt-get -q download "$(apt-cache depends {KERNEL} | sed -n 's/^ *Depends: *//p' | head -n1)"
"""


def image() -> Path:
    """The directory with `root` and `parts` in it."""
    recipe = (SUITE, PACKAGES, MASKED, FIRST_PROCESS, VIRTIOFSD, FILES, ACCOUNTS, GUEST_MODULES, GUEST_FIRMWARE, DOWNLOAD_KERNEL,
              LAUNCHER, EXT4_MODULES, PORT_MODULES, NEWER_SUITE, NEWER_PACKAGES, VIRTIOFSD_LIBRARIES, UEFI_FIRMWARE)
    return obtain("image", digest(recipe), _make)


def _make(into: Path) -> None:
    tell("rig: downloading a Debian root for the hosts (once, about 20 s)")
    root, parts = into / "root", into / "parts"
    # mmdebstrap reads its standard input, and what it has to say is only of interest if it fails.
    made = subprocess.run(
        ["mmdebstrap", "--quiet", "--mode=root", "--variant=minbase", "--format=directory",
         '--aptopt=APT::Install-Recommends "false"', "--include=" + ",".join(PACKAGES),
         "--customize-hook=" + DOWNLOAD_KERNEL, f'--customize-hook=chroot "$1" sh -ec \'{ACCOUNTS}\'', SUITE, str(root)],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if made.returncode:
        raise SystemExit(f"rig: mmdebstrap could not make the hosts' root:\n{made.stdout[-4000:]}")
    for unit in MASKED:
        link = root / "etc/systemd/system" / unit
        if not link.is_symlink():
            link.symlink_to("/dev/null")
    for generator in (root / "lib/systemd/system-generators").iterdir():  # for disks and consoles that hosts don't have
        generator.unlink()
    for path, text in FILES.items():
        put(root / path, text)
    put(root / "rig-init", FIRST_PROCESS, 0o755)
    newer = into / "newer"
    subprocess.run(["mmdebstrap", "--quiet", "--mode=root", "--variant=extract", "--format=directory",
                    "--include=" + ",".join(NEWER_PACKAGES), NEWER_SUITE, str(newer)], stdin=subprocess.DEVNULL, check=True)
    _add_virtiofsd(root, newer)
    _add_qemu(root, newer, parts / "qemu")
    shutil.copy(newer / "usr/bin/restic", root / "usr/bin")
    shutil.rmtree(newer)
    wanted = root / "etc/systemd/system/sockets.target.wants/nix-daemon.socket"
    wanted.parent.mkdir(exist_ok=True)
    wanted.symlink_to("../nix-daemon.socket")
    for path in ("nix", "var/log/journal", "opt/blixard/bin", "var/empty"):
        (root / path).mkdir(parents=True, exist_ok=True)
    _collect_parts(root, parts)
    shutil.rmtree(root / "usr/share/doc", ignore_errors=True)


def _add_virtiofsd(root: Path, unpacked: Path) -> None:
    top, libraries = root / "usr/lib/virtiofsd", unpacked / "usr/lib/x86_64-linux-gnu"
    top.mkdir()
    for library in VIRTIOFSD_LIBRARIES:
        shutil.copy(libraries / library, top)
    shutil.copy(libraries / "ld-linux-x86-64.so.2", top / "virtiofsd")
    shutil.copy(unpacked / "usr/libexec/virtiofsd", top / "program")
    put(root / "usr/bin/virtiofsd", VIRTIOFSD, 0o755)


def _add_qemu(root: Path, unpacked: Path, part: Path) -> None:
    """Bundles QEMU in `part` for the runners, and installs the same files on the hosts."""
    _bundle(unpacked, "/usr/bin/qemu-system-x86_64", part, "-L \"$top/share\"")
    (part / "share").mkdir()
    for rom in GUEST_FIRMWARE:
        shutil.copy(unpacked / "usr/share" / rom, part / "share")
    shutil.copy(part / "share/qboot.rom", part / "share/bios-microvm.bin")
    shutil.copytree(unpacked / "usr/share/qemu/keymaps", part / "share/keymaps")
    shutil.copytree(part, root / "usr/lib/qemu-system", copy_function=os.link)
    (root / "usr/bin/qemu-system-x86_64").symlink_to("../lib/qemu-system/bin/qemu-system-x86_64")
    (root / UEFI_FIRMWARE).mkdir()
    for name in ("CODE", "VARS"):
        shutil.copy(unpacked / f"usr/share/OVMF/OVMF_{name}_4M.fd", root / UEFI_FIRMWARE / f"OVMF_{name}.fd")


def put(path: Path, text: str, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


# ------------------------------------------------------------------------------------------- what a microVM is made of

def _collect_parts(root: Path, parts: Path) -> None:
    """Directories that microvm/default.nix imports one by one, except for `qemu`."""
    (parts / "busybox/bin").mkdir(parents=True)
    shutil.copy2(root / "bin/busybox", parts / "busybox/bin/busybox")
    _collect_kernel(root, parts / "kernel")
    _bundle(root, "/usr/bin/socat", parts / "socat")
    _bundle(root, "/usr/sbin/dropbear", parts / "dropbear")
    _bundle(root, "/usr/bin/sqlite3", parts / "sqlite")
    _bundle(root, "/sbin/mke2fs", parts / "mke2fs")


def _collect_kernel(root: Path, kernel: Path) -> None:
    downloads = root / "opt"
    (package,) = downloads.glob("linux-image-*.deb")
    unpacked = downloads / "unpacked"
    subprocess.run(["dpkg-deb", "-x", str(package), str(unpacked)], check=True)
    (kernel / "modules").mkdir(parents=True)
    (image_file,) = unpacked.glob("boot/vmlinuz-*")
    (kernel / "vmlinux").write_bytes(_unpacked(image_file.read_bytes()))
    found = {path.name: path for path in unpacked.glob("lib/modules/*/kernel/**/*.ko")}
    for name, modules in {"modules": GUEST_MODULES, "ext4-modules": EXT4_MODULES, "port-modules": PORT_MODULES}.items():
        directory = kernel / name
        directory.mkdir(exist_ok=True)
        for module in modules:
            shutil.copy2(found[f"{module}.ko"], directory)
        (directory / "order").write_text("\n".join(modules) + "\n")
    shutil.rmtree(unpacked)
    package.unlink()


def _unpacked(bzimage: bytes) -> bytes:
    """The kernel in a bzImage. QEMU starts it as it is; to unpack it takes an emulated processor a fifth of the whole boot."""
    # Linux' boot protocol: setup_sects, payload_offset and payload_length. The last four bytes are the size when unpacked.
    offset, length = struct.unpack_from("<II", bzimage, 0x248)
    start = (bzimage[0x1F1] + 1) * 512 + offset
    return lzma.decompress(bzimage[start:start + length - 4])


# A program with its own loader and libraries: it runs from the store alone, whatever the host has.
LAUNCHER = """#!/bin/sh
top=$(dirname "$(dirname "$(readlink -f "$0")")")
exec "$top/lib/ld-linux-x86-64.so.2" --library-path "$top/lib" --argv0 {name} "$top/bin/.{name}" {arguments} "$@"
"""


def _bundle(root: Path, program: str, into: Path, arguments: str = "") -> None:
    for sub in ("bin", "lib"):
        (into / sub).mkdir(parents=True)
    linked = subprocess.run(["chroot", str(root), LOADER, "--list", program], check=True, stdout=subprocess.PIPE, text=True).stdout
    for library in re.findall(r"(/\S+) \(0x", linked):
        shutil.copy(_inside(root, library), into / "lib" / os.path.basename(library))
    name = os.path.basename(program)
    shutil.copy(_inside(root, program), into / f"bin/.{name}")
    put(into / "bin" / name, LAUNCHER.format(name=name, arguments=arguments), 0o755)


def _inside(root: Path, path: str) -> Path:
    """Returns the file behind an absolute path of the root, following symbolic links as they would be in there."""
    found = root / path.lstrip("/")
    while found.is_symlink():
        target = found.readlink()
        found = root / target.relative_to("/") if target.is_absolute() else found.parent / target
    return found


if __name__ == "__main__":
    print(image())
