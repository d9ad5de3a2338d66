"""The Debian system that provides the hosts' programs, the guests' programs, their kernel and the emulator."""

import lzma
import re
import shutil
import subprocess
from pathlib import Path

from cache import digest, obtain, tell
from image import ACCOUNTS, SUITE, _inside
from network import run

PACKAGES = [
    "btrfs-progs", "busybox-static", "curl", "dbus", "dropbear-bin", "e2fsprogs", "iproute2", "kmod", "linux-image-amd64",
    "mount", "netcat-openbsd", "nfs-kernel-server", "nftables", "nix-bin", "openssh-client", "passwd", "procps",
    "qemu-system-x86", "qemu-utils", "socat", "sqlite3", "systemd-sysv", "tiny-initramfs", "udev", "xfsprogs",
    "dnsmasq-base", "iperf3", "iputils-ping", "wireguard-tools",
]
UNUSED_DRIVERS = ["gpu", "iio", "infiniband", "media", "net/ethernet", "net/wireless", "scsi", "staging"]
EXCLUDED = ["/usr/share/doc/*", "/usr/share/locale/*", "/usr/share/man/*", "*/kernel/sound/*",
            *(f"*/kernel/drivers/{driver}/*" for driver in UNUSED_DRIVERS)]


def system() -> Path:
    """Returns the root directory, which is downloaded once."""
    return obtain("kvm_system", digest(SUITE, PACKAGES, EXCLUDED, ACCOUNTS), _download) / "root"


def _download(into: Path) -> None:
    tell("rig: downloading a Debian system for hosts with KVM (once, about two minutes)")
    root = str(into / "root")
    run("env", "INITRD=No", "mmdebstrap", "--quiet", "--mode=root", "--variant=essential", "--format=directory",
        "--include=" + ",".join(PACKAGES), "--dpkgopt=force-unsafe-io",
        *(f"--dpkgopt=path-exclude={pattern}" for pattern in EXCLUDED), SUITE, root)
    run("chroot", root, "sh", "-ec", ACCOUNTS)


def kernel_version(root: Path) -> str:
    (modules,) = (root / "usr/lib/modules").iterdir()
    return modules.name


def module_files(root: Path, modules: list[str]) -> list[Path]:
    """Returns the files of these kernel modules and of their dependencies, in load order."""
    steps = run("chroot", str(root), "modprobe", "--set-version", kernel_version(root), "--all", "--show-depends", *modules)
    return [root / path for path in dict.fromkeys(re.findall(r"^insmod /(\S+)", steps, re.MULTILINE))]


def unpack_modules(root: Path, modules: list[str]) -> None:
    """Makes modules cheap to load: an emulated CPU takes seconds for their compression, signatures and type data."""
    for packed in module_files(root, modules):
        unpacked = packed.with_suffix("")
        unpacked.write_bytes(lzma.decompress(packed.read_bytes()))
        packed.unlink()
        run("objcopy", "--remove-section=.BTF", str(unpacked))
    run("chroot", str(root), "depmod", kernel_version(root))


def fill_initrd(root: Path, tree: Path, modules: list[str], programs: list[str]) -> None:
    """Adds BusyBox, numbered modules, and programs with their libraries to the tree of an initrd."""
    for directory in ("bin", "dev", "modules", "proc", "sys", "tmp"):
        (tree / directory).mkdir(parents=True, exist_ok=True)
    shutil.copy(root / "usr/bin/busybox", tree / "bin")
    for number, module in enumerate(module_files(root, modules)):
        shutil.copy(module, tree / f"modules/{number:02}-{module.name}")
    for program in programs:
        shutil.copy(_inside(root, program), tree / "bin" / Path(program).name)
        for library in re.findall(r"/(\S+) \(0x", run("chroot", str(root), "ldd", program)):
            (tree / library).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(_inside(root, library), tree / library)


def archive(root: Path, tree: Path) -> bytes:
    """Returns a directory as an initrd. The kernel also accepts several of them in a row."""
    names = "".join(f"{path.relative_to(tree)}\n" for path in sorted(tree.rglob("*")))
    cpio = [str(root / "usr/bin/busybox"), "cpio", "-o", "-H", "newc"]
    return subprocess.run(cpio, cwd=tree, input=names.encode(), capture_output=True, check=True).stdout
