"""Builds what all hosts boot from: a kernel, an initrd, and a disk whose Nix store has the runners."""

import json
import shutil
from dataclasses import dataclass
from pathlib import Path

from cache import digest, obtain, tell
from image import FILES, put
from network import run
from programs import link_programs

from kvm import runners
from kvm.system import archive, fill_initrd, kernel_version, system, unpack_modules

HERE = Path(__file__).resolve().parent
# The initrd loads these. It leaves the watchdog drivers to udev, as on a physical host.
BOOT_MODULES = ["virtio_pci", "virtio_blk", "virtio_net", "virtio_console", "virtio-rng", "crc32c", "ext4", "bridge",
                "tun", "macvtap", "vhost_net", "vhost_vsock"]
LATER_MODULES = ["btrfs", "i6300esb", "iTCO_wdt", "kvm_amd", "kvm_intel", "nf_tables", "nfsd", "nfsv4", "softdog", "xfs",
                 "nft_chain_nat", "nft_ct", "nft_masq", "vxlan", "wireguard", "xhci_pci", "ftdi_sio"]
MASKED = ["ldconfig.service", "serial-getty@.service", "getty-static.service", "systemd-hwdb-update.service",
          "systemd-journal-catalog-update.service", "systemd-logind.service", "systemd-firstboot.service",
          "systemd-sysusers.service", "modprobe@drm.service", "modprobe@efi_pstore.service"]


@dataclass(frozen=True)
class BootFiles:
    system: Path
    kernel: Path
    initrd: Path
    disk: Path
    runners: dict[str, str]  # instance → store path


def boot_files() -> BootFiles:
    """Returns the files, which are built again when their sources change."""
    base = system()
    sources = [HERE / "disk.py", HERE / "runners.py", HERE / "system.py", HERE.parent / "programs.py",
               *HERE.glob("host/*"), *runners.SOURCES]
    key = digest(base, FILES, runners.GUESTS, [source.read_text() for source in sorted(sources)])
    built = obtain("kvm_disk", key, lambda into: _build(base, into))
    return BootFiles(system=base, kernel=built / "kernel", initrd=built / "initrd", disk=built / "disk",
                     runners=json.loads((built / "runners.json").read_text()))


def _build(base: Path, into: Path) -> None:
    tell("rig: building the disk for hosts with KVM")
    root = into / "root"
    run("cp", "--archive", str(base), str(root))
    unpack_modules(root, BOOT_MODULES + LATER_MODULES + runners.MODULES)
    _configure(root)
    shutil.copy(root / f"boot/vmlinuz-{kernel_version(root)}", into / "kernel")
    (into / "runners.json").write_text(json.dumps(runners.add_to_store(root, into / "kernel")))

    tree = into / "tree"
    fill_initrd(root, tree, BOOT_MODULES, programs=[])
    shutil.copy(HERE / "host/init", tree)
    (into / "initrd").write_bytes(archive(root, tree))
    run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0", "-d", str(root), str(into / "disk"), "6G")
    shutil.rmtree(tree)
    shutil.rmtree(root)


def _configure(root: Path) -> None:
    units = root / "etc/systemd/system"
    for enabled in units.glob("*.wants"):
        shutil.rmtree(enabled)
    for path, text in FILES.items():
        put(root / path, text)
    link_programs(root)
    for copied in ("etc/resolv.conf", "var/lib/dbus/machine-id"):
        (root / copied).unlink(missing_ok=True)
    for generator in (root / "usr/lib/systemd/system-generators").iterdir():
        if generator.name != "systemd-fstab-generator":
            generator.unlink()
    for directory in ("var/empty", "var/log/journal"):
        (root / directory).mkdir(exist_ok=True)
    # As on NixOS.
    put(root / "etc/udev/rules.d/99-rig.rules", 'KERNEL=="kvm|vhost-net|vhost-vsock", MODE="0666"\n')
    (root / "usr/bin/dnsmasq").symlink_to("../sbin/dnsmasq")
    (root / "usr/bin/modprobe").symlink_to("kmod")
    # udev's loading of the KVM driver races with the agent's start. Here it always loses.
    put(root / "etc/udev/rules.d/10-rig.rules", 'SUBSYSTEM=="cpu", ENV{MODALIAS}=""\n')
    # An idle guest would otherwise keep the host's only CPU busy.
    put(root / "etc/modprobe.d/rig.conf", "options kvm halt_poll_ns=0\n")
    put(root / "etc/nfs.conf.d/rig.conf", "[nfsd]\nlease-time=10\ngrace-time=10\n")
    shutil.copy(HERE / "host/rig-commands", root / "usr/local/bin")
    shutil.copy(HERE / "host/rig-commands.service", units)
    systemctl = ["chroot", str(root), "systemctl"]
    run(*systemctl, "add-wants", "multi-user.target", "rig-commands.service")
    run(*systemctl, "add-wants", "sockets.target", "nix-daemon.socket")
    run(*systemctl, "mask", *MASKED)
