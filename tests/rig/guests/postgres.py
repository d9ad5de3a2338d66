"""A Debian guest with systemd, OpenSSH, two major versions of PostgreSQL, and the scripts of the guest module.

As with microvm.nix, its root is a tmpfs, its system a read-only disk, and PostgreSQL's directory a volume.
"""

import json
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from cache import digest, obtain, tell
from host import Host
from image import KERNEL_SUITE, SUITE, put
from network import run

PACKAGES = ["systemd", "systemd-sysv", "mount", "openssh-server", "util-linux-extra", "postgresql-15", "postgresql-17"]
SOURCES = [f"deb http://deb.debian.org/debian {suite} main" for suite in (SUITE, KERNEL_SUITE)]
UNUSED = ["/usr/share/doc/*", "/usr/share/man/*", "/usr/share/locale/*", "/usr/lib/*/libLLVM*", "/usr/lib/*/libz3*",
          "/usr/lib/postgresql/*/lib/bitcode/*", "/usr/lib/postgresql/*/lib/llvmjit*"]
# Debian would create a database for each version, and start its own units.
SETUP = """
    mkdir -p "$1/etc/postgresql-common"
    echo 'create_main_cluster = false' > "$1/etc/postgresql-common/createcluster.conf"
"""
CLEAN_UP = """
    cd "$1"
    rm -r etc/systemd/system/*.wants usr/lib/systemd/system/postgresql* usr/lib/systemd/system-generators/* etc/init.d/*
    rm -r var/lib/dpkg var/cache/* var/log/*
"""

ROOT = Path(__file__).parents[3]
ADDRESS = "192.168.1.230"
STATE = "/var/lib/postgresql"
INIT = f"""#!/bin/busybox sh
set -e
/bin/busybox --install -s /bin
mkdir -p /dev /system /guest
mount -t devtmpfs dev /dev
for module in $(cat /modules/order /ext4-modules/order); do insmod /*modules/$module.ko; done
ip address add {ADDRESS}/24 dev eth0
ip link set eth0 up

mount -t ext4 -o ro /dev/vda /system
mount -t tmpfs -o mode=755 root /guest
cd /guest
mkdir dev proc root run sys tmp usr
cp -a /system/bin /system/lib /system/lib64 /system/sbin /system/etc /system/var .
rm -f etc/systemd/system/sshd.service
ln -s /dev/null etc/systemd/system/systemd-modules-load.service
cp -r /release/etc /release/nix .
mount --bind /system/usr usr
mount -t tmpfs local usr/local
cp -r /release/usr/local/bin usr/local
mount -t ext4 /dev/vdb .{STATE}
ln -s / run/current-system
mkdir etc/systemd/system/multi-user.target.wants
for unit in /release/etc/systemd/system/*; do ln -s "../${{unit##*/}}" etc/systemd/system/multi-user.target.wants; done
exec switch_root . /usr/lib/systemd/systemd
"""
LOGIN_UNIT = """[Unit]
Before=sshd.service
[Service]
Type=oneshot
RemainAfterExit=yes
RuntimeDirectory=blixard-login
UMask=0077
ExecStart=/usr/local/bin/blixard-login
"""
SSH_UNIT = """[Service]
RuntimeDirectory=sshd
ExecStart=/usr/sbin/sshd -D -o AuthorizedKeysFile=/run/blixard-login/key -o UsePAM=no -o KexAlgorithms=curve25519-sha256
"""
# As in NixOS, a directory without a database gets an empty one.
DATABASE_UNIT = """[Service]
Type=notify
User=postgres
StateDirectory=postgresql
Environment=PGDATA={directory}
ExecStartPre=/bin/sh -c '[ -e $PGDATA/PG_VERSION ] || {programs}/initdb --no-sync --locale=C'
ExecStart={programs}/postgres -c listen_addresses=* -c unix_socket_directories=/tmp -c shared_buffers=16MB
KillMode=mixed
KillSignal=SIGINT
TimeoutSec=600
"""
MACHINE = """/usr/bin/qemu-system-x86_64 -M microvm,acpi=on,pcie=off,pit=off,pic=off,rtc=on -bios qboot.rom \\
  -accel tcg -cpu qemu64,+arat -m 384 -nodefaults -no-reboot -nographic \\
  -kernel KERNEL/vmlinux -initrd INITRD -chardev stdio,id=stdio,signal=off -serial chardev:stdio -device i8042 \\
  -append "console=ttyS0 reboot=t panic=-1 quiet mitigations=off cryptomgr.notests {clock}" \\
  -qmp unix:db.sock,server,nowait -device virtio-rng-device \\
  -netdev tap,id=net,ifname=vm-db,script=no,downscript=no -device virtio-net-device,netdev=net,mac=02:00:00:00:01:e6 \\
  -drive id=vda,format=raw,file={system},if=none,read-only=on -device virtio-blk-device,drive=vda"""
RUN = """#!/bin/sh
set -eu
[ -e data.img ] || /usr/sbin/mke2fs -q -t ext4 data.img 256M
exec {machine} \\
  -drive id=vdb,format=raw,file=data.img,if=none -device virtio-blk-device,drive=vdb \\
  -drive id=vdc,format=raw,file=login.pub,if=none,read-only=on -device virtio-blk-device,drive=vdc
"""
SHUTDOWN = """#!/bin/sh
printf '%s\\n' '{"execute": "qmp_capabilities"}' \\
  '{"execute": "human-monitor-command", "arguments": {"command-line": "sendkey ctrl-alt-delete"}}' |
  /usr/bin/socat - UNIX:db.sock
"""
# Sorted names, no timestamps and no inode numbers give each host the same store paths.
PACK = """
    cd /run/release/initrd
    kernel=$(echo /nix/store/*-kernel)
    install -D /usr/bin/busybox bin/busybox
    cp -r $kernel/modules $kernel/ext4-modules .
    find . -exec touch -h -d @1 {} +
    find . | sort | busybox cpio -o -H newc --ignore-devno --renumber-inodes > ../initrd.cpio 2> /dev/null
    sed -i "s|KERNEL|$kernel|; s|INITRD|$(nix-store --add ../initrd.cpio)|" ../runner/bin/microvm-run
    nix-store --add ../runner
"""


def system_disk() -> Path:
    """Returns the image of the read-only disk, which is built once."""
    return obtain("postgres_guest", digest(PACKAGES, SOURCES, UNUSED, SETUP, CLEAN_UP), _build) / "system.img"


def _build(into: Path) -> None:
    tell("rig: building a Debian guest with PostgreSQL (once, about a minute)")
    root = into / "root"
    run("mmdebstrap", "--quiet", "--mode=root", "--variant=essential", "--format=directory",
        "--include=" + ",".join(PACKAGES), "--dpkgopt=force-unsafe-io", "--dpkgopt=force-confold",
        *(f"--dpkgopt=path-exclude={pattern}" for pattern in UNUSED),
        f"--setup-hook={SETUP}", SUITE, str(root), *SOURCES)
    run("sh", "-euc", CLEAN_UP, "sh", str(root))
    run("mke2fs", "-q", "-t", "ext4", "-O", "^has_journal", "-d", str(root), str(into / "system.img"), "480M")
    shutil.rmtree(root)


def add_system(host: Host) -> str:
    """Adds the read-only disk to a host's store, and returns its path."""
    host.copy_from_host(str(system_disk()), "/var/tmp/system.img")
    return host.succeed("nix-store --add /var/tmp/system.img; rm /var/tmp/system.img", timeout=300).strip()


def add_release(host: Host, system: str, *, version: int, directory: str, units: Mapping[str, str] | None = None) -> str:
    """Returns a runner whose PostgreSQL has this version and data directory. `units` are further services, by name."""
    database = DATABASE_UNIT.format(programs=f"/usr/lib/postgresql/{version}/bin", directory=directory)
    initrd = {"init": INIT, **release_files({"sshd": SSH_UNIT, "postgresql": database, **(units or {})})}
    listed = [{"unit": "postgresql.service", "path": path, "persistent": True} for path in (STATE, directory)]
    runner = {
        "bin/microvm-run": RUN.format(machine=machine(system)),
        "bin/blixard-volumes": f"#: volume {json.dumps({'image': 'data.img', 'mountPoint': STATE})}\n",
        "bin/blixard-data-directories": "".join(f"#: directory {json.dumps(each)}\n" for each in listed),
    }
    return add_runner([host], initrd, runner)


def release_files(units: Mapping[str, str]) -> dict[str, str]:
    """Returns the files of an initrd with these services and the guest module's."""
    services = {"blixard-login": LOGIN_UNIT, **units}
    return {
        "release/nix/store/ready.sh": (ROOT / "modules/guest/ready.sh").read_text(),
        "release/usr/local/bin/blixard-ready": _module_script("blixard-ready.sh"),
        "release/usr/local/bin/blixard-login": _module_script("blixard-login.script.sh"),
        **{f"release/etc/systemd/system/{name}.service": text for name, text in services.items()},
    }


def machine(system: str) -> str:
    """Returns QEMU's command, with the read-only disk as its only one."""
    khz = _tsc_khz()
    return MACHINE.format(system=system, clock=f"no_timer_check tsc_early_khz={khz} lpj={khz}")


def add_runner(hosts: Sequence[Host], initrd: Mapping[str, str], runner: Mapping[str, str]) -> str:
    """Adds a runner with these files and this initrd to the stores of the hosts, and returns its path."""
    common = {
        "bin/microvm-shutdown": SHUTDOWN,
        "bin/blixard-static-addresses": f"#: address {ADDRESS}\n",
        "share/microvm/hypervisor": "qemu\n",
        "share/microvm/tap-interfaces": "vm-db\n",
    }
    for host in hosts:
        work = Path(host.path("/run/release"))
        shutil.rmtree(work, ignore_errors=True)
        for part, contents in {"initrd": initrd, "runner": {**common, **runner}}.items():
            for path, text in contents.items():
                put(work / part / path, text, 0o644 if path.endswith(".service") else 0o755)
    (added,) = {host.succeed(PACK).strip() for host in hosts}
    return added


def _tsc_khz() -> int:
    """Returns the rate of this machine's time-stamp counter, which the guest shares but cannot measure under load."""
    (bogomips, *_) = re.findall(r"^bogomips\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return round(float(bogomips) * 500)


def _module_script(name: str) -> str:
    text = (ROOT / "tests/rendered/scripts/guest" / name).read_text()
    return "#!/bin/bash -e\n" + text.replace("/nix/store/bash/bin/", "/usr/bin/")
