"""The Debian root that every host has as its read-only lower layer, and the parts that a microVM is made of.

Both come from mmdebstrap (about a minute, downloads), so a machine needs neither Nix nor QEMU of its own. Nothing
of the machine's own configuration leaks in.
"""

import lzma
import os
import re
import shutil
import struct
import subprocess
from pathlib import Path

import programs
from cache import digest, obtain, tell

SUITE = "trixie"
PACKAGES = """
    systemd systemd-sysv dbus iproute2 iputils-ping curl netcat-openbsd procps util-linux ca-certificates
    nix-bin socat busybox-static openssh-client dropbear-bin openssh-sftp-server sqlite3 e2fsprogs
    fdisk qemu-utils xz-utils avahi-daemon libnss-mdns nftables rclone
    qemu-system-x86 ovmf virtiofsd restic dnsmasq-base wireguard-tools wireguard-go systemd-resolved iperf3
    conntrack haproxy wrk sudo caddy jq
""".split()
# QEMU is that of the backports, as new as on NixOS. SUITE's own is the oldest that can migrate guests and replicate volumes.
# Its earliest version is used, because QEMU 11.1 cannot load the virtio devices of late ones.
# The guests have the kernel of the previous release, which needs less memory.
KERNEL_SUITE = "bookworm"
SOURCES = [f"deb http://deb.debian.org/debian {suite} main" for suite in (SUITE, f"{SUITE}-backports", KERNEL_SUITE)]
SOURCES.append(f"deb http://deb.debian.org/debian-security {SUITE}-security main")
PINS = f"""Package: src:qemu src:seabios
Pin: release n={SUITE}-backports
Pin-Priority: 990

Package: *
Pin: release n={KERNEL_SUITE}
Pin-Priority: -1

Package: *
Pin: release n={SUITE}-security
Pin-Priority: -1
"""

# Units that expect hardware or a network to the outside, or that only cost time.
MASKED = """
    getty@tty1.service console-getty.service getty-static.service systemd-logind.service systemd-timesyncd.service
    systemd-networkd.service systemd-networkd-wait-online.service systemd-resolved.service systemd-hwdb-update.service
    systemd-update-utmp.service systemd-update-utmp-runlevel.service dev-hugepages.mount e2scrub_reap.service
    apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer fstrim.timer
    systemd-tmpfiles-clean.timer avahi-daemon.service avahi-daemon.socket systemd-sysusers.service systemd-initctl.socket
    systemd-tmpfiles-setup-dev.service systemd-remount-fs.service systemd-user-sessions.service dev-mqueue.mount
    haproxy.service caddy.service
    sys-fs-fuse-connections.mount run-lock.mount ldconfig.service systemd-journal-catalog-update.service systemd-update-done.service
""".split()

# Two things must be right before systemd looks at them. With --network-namespace-path, /sys shows the interfaces of the
# rig instead of the host's own. It is to say which machine this is, as firmware does. And the v1 controllers are mounted read-only: systemd ignores, for good, those that it
# can't write, and then MemoryMax=, CPUQuota= and TasksMax= limit nothing.
FIRST_PROCESS = """#!/bin/sh -e
mkdir /run/sys
mount -t sysfs sysfs /run/sys
for d in class/net devices/virtual/net; do mount --bind /run/sys/$d /sys/$d; done
umount /run/sys && rmdir /run/sys
mount -t tmpfs tmpfs /sys/firmware
mkdir -p /sys/firmware/devicetree/base
echo "$container_uuid" > /sys/firmware/devicetree/base/serial-number
for c in memory cpu cpuacct pids; do
  [ ! -d /sys/fs/cgroup/$c ] || mount -o remount,bind,rw /sys/fs/cgroup/$c
done
# A unit cannot write here where its host cannot.
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,rw /proc/sys/net
# Each sandbox of a service reads the list of mounts some fifty times.
for d in /run/host/os-release /run/host/incoming /dev/mqueue; do
  while umount $d 2>/dev/null; do :; done
done
# On a machine with cgroup v1 or hybrid cgroups, systemd 257 boots only if it is forced to.
exec /lib/systemd/systemd SYSTEMD_CGROUP_ENABLE_LEGACY_FORCE=1 "$@"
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
    # The programs of a login shell, which tasks and notification commands get.
    "etc/tmpfiles.d/rig.conf": "L /run/current-system/sw/bin - - - - /usr/bin\n",
    "etc/machine-id": "",  # filled in per host, from nspawn's --uuid
}

# As on NixOS, a unit without a PATH of its own finds only systemd's programs. What a scenario starts gets the scenario's PATH.
DEFAULT_PATH = f"[Manager]\nDefaultEnvironment=PATH={programs.DIRECTORY}/systemd/bin\n"
SYSTEMD_RUN = '#!/bin/sh\nexec /usr/bin/systemd-run --setenv=PATH "$@"\n'
LOADER = "/usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2"

# What services.blixard makes on NixOS: the group that may use the agent's socket, and the users of its services.
ACCOUNTS = """
    getent group kvm >/dev/null || groupadd --system kvm
    groupadd --system blixard
    groupadd --system blixard-vm
    useradd --system --gid blixard-vm --no-create-home --home-dir /var/empty --shell /usr/sbin/nologin blixard-vm
    usermod --append --groups blixard-vm,kvm blixard-vm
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
QEMU_FIRMWARE = ["qboot.rom", "linuxboot_dma.bin", "pvh.bin", "kvmvapic.bin"]
SEABIOS_FIRMWARE = ["bios-256k.bin", "vgabios-stdvga.bin"]
# Where the hosts have the directory FV of nixpkgs' OVMF.
UEFI_FIRMWARE = "usr/share/OVMF"

# The hook runs outside of the new root, with apt set up as mmdebstrap has it (mirror, proxy, lists).
DOWNLOAD = f"""
    cd "$1/opt"; export APT_CONFIG=$MMDEBSTRAP_APT_CONFIG
    apt-get -q download "$(apt-cache depends linux-image-amd64/{KERNEL_SUITE} | sed -n 's/^ *Depends: *//p' | head -n1)/{KERNEL_SUITE}"
    oldest=$(apt-cache madison qemu-system-x86 | grep -o '1:10[.][^ ]*' | sort -V | head -n1)
    apt-get -q download qemu-system-x86="$oldest" qemu-system-data="$oldest"
"""


def image() -> Path:
    """The directory with `root` and `parts` in it."""
    recipe = [Path(file).read_text() for file in (__file__, programs.__file__)]
    return obtain("image", digest(recipe, FILES), _make)


def _make(into: Path) -> None:
    tell("rig: downloading a Debian root for the hosts (once, about a minute)")
    root, parts, pins = into / "root", into / "parts", into / "pins"
    pins.write_text(PINS)
    # mmdebstrap reads its standard input, and what it has to say is only of interest if it fails.
    made = subprocess.run(
        ["mmdebstrap", "--quiet", "--mode=root", "--variant=minbase", "--format=directory",
         '--aptopt=APT::Install-Recommends "false"', "--include=" + ",".join(PACKAGES), "--dpkgopt=force-unsafe-io",
         *(f"--dpkgopt=path-exclude=/usr/share/{unused}/*" for unused in ("doc", "locale", "man")),
         f"--setup-hook=upload {pins} /etc/apt/preferences.d/rig", "--customize-hook=" + DOWNLOAD,
         f'--customize-hook=chroot "$1" sh -ec \'{ACCOUNTS}\'', SUITE, str(root), *SOURCES],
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
    put(root / "etc/systemd/system.conf.d/path.conf", DEFAULT_PATH)
    put(root / "usr/local/bin/systemd-run", SYSTEMD_RUN, 0o755)
    programs.link_programs(root)
    (root / "usr/bin/dnsmasq").symlink_to("../sbin/dnsmasq")
    (root / "usr/bin/virtiofsd").symlink_to("../libexec/virtiofsd")
    for name in ("CODE", "VARS"):
        (root / UEFI_FIRMWARE / f"OVMF_{name}.fd").symlink_to(f"OVMF_{name}_4M.fd")
    wanted = root / "etc/systemd/system/sockets.target.wants/nix-daemon.socket"
    wanted.parent.mkdir(exist_ok=True)
    wanted.unlink(missing_ok=True)
    wanted.symlink_to("../nix-daemon.socket")
    for path in ("nix", "var/log/journal", "opt/blixard/bin", "var/empty"):
        (root / path).mkdir(parents=True, exist_ok=True)
    _collect_parts(root, parts)


def put(path: Path, text: str, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


# ------------------------------------------------------------------------------------------- what a microVM is made of

def _collect_parts(root: Path, parts: Path) -> None:
    """Directories that microvm/default.nix imports one by one."""
    (parts / "busybox/bin").mkdir(parents=True)
    shutil.copy2(root / "bin/busybox", parts / "busybox/bin/busybox")
    _collect_kernel(root, parts / "kernel")
    _collect_qemu(root, "/", parts / "qemu")
    for package in (root / "opt").glob("qemu-*.deb"):
        subprocess.run(["dpkg-deb", "-x", str(package), str(root / "opt/oldest")], check=True)
        package.unlink()
    _collect_qemu(root, "/opt/oldest/", parts / "oldest")
    shutil.rmtree(root / "opt/oldest")
    _bundle(root, "/usr/bin/socat", parts / "socat")
    _bundle(root, "/usr/sbin/dropbear", parts / "dropbear")
    _bundle(root, "/usr/lib/openssh/sftp-server", parts / "sftp")
    _bundle(root, "/usr/bin/sqlite3", parts / "sqlite")
    _bundle(root, "/sbin/mke2fs", parts / "mke2fs")


def _collect_qemu(root: Path, prefix: str, part: Path) -> None:
    """Bundles the QEMU whose packages are unpacked at `prefix`."""
    _bundle(root, f"{prefix}usr/bin/qemu-system-x86_64", part, "-L \"$top/share\"")
    (part / "share").mkdir()
    for rom in QEMU_FIRMWARE:
        shutil.copy(_inside(root, f"{prefix}usr/share/qemu/{rom}"), part / "share")
    for rom in SEABIOS_FIRMWARE:
        shutil.copy(root / "usr/share/seabios" / rom, part / "share")
    shutil.copy(part / "share/qboot.rom", part / "share/bios-microvm.bin")
    shutil.copytree(_inside(root, f"{prefix}usr/share/qemu/keymaps"), part / "share/keymaps")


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
