"""Builds a disk image like Debian's generic cloud image: GPT, UEFI and BIOS, systemd, cloud-init and qemu-guest-agent.

It consists of Debian's packages, and has nothing of Blixard. It has no address of its own, and cloud-init looks
only for a NoCloud disk.
"""

import shutil
from pathlib import Path

from cache import digest, obtain, tell
from image import SUITE, image, put
from kvm.system import EXCLUDED
from network import run

PACKAGES = [
    "cloud-guest-utils", "cloud-init", "dbus", "dosfstools", "e2fsprogs", "fdisk", "iproute2", "kmod",
    "linux-image-amd64", "login", "mount", "mtools", "netplan.io", "openssh-server", "passwd", "qemu-guest-agent",
    "syslinux", "syslinux-common", "systemd-boot-efi", "systemd-sysv", "tiny-initramfs", "udev",
]
FILES = {
    "etc/cloud/cloud.cfg.d/90_dpkg.cfg": "datasource_list: [NoCloud, None]\n",
    "etc/fstab": "/dev/vda2 / ext4 defaults 0 0\n",
    "etc/machine-id": "",
}
# Creates the partition table and the EFI system partition with the image's own programs. It needs no loop device.
BOOT_PARTITION = r"""
    systemctl enable systemd-networkd.service
    rm -f /etc/hostname /etc/resolv.conf /etc/ssh/ssh_host_* /var/lib/dbus/machine-id /etc/apt/sources.list
    rm -f /etc/systemd/system/timers.target.wants/*
    cd /tmp
    mkdir -p esp/EFI/BOOT esp/loader/entries
    cp /usr/lib/systemd/boot/efi/systemd-bootx64.efi esp/EFI/BOOT/BOOTX64.EFI
    cp /boot/vmlinuz-* esp/linux
    mktirfs -o /tmp/esp/initrd -m no -M no \
      --include-modules=virtio_pci,virtio_blk,crc32c_generic,ext4 "$(ls /usr/lib/modules)"
    options='root=/dev/vda2 rw console=tty0 console=ttyS0 quiet no_timer_check mitigations=off cryptomgr.notests'
    printf 'linux /linux\ninitrd /initrd\noptions %s\n' "$options" > esp/loader/entries/debian.conf
    printf 'default debian\nlabel debian\nlinux /linux\ninitrd /initrd\nappend %s\n' "$options" > esp/syslinux.cfg
    mkfs.vfat -C esp.img 65536
    mcopy -s -i esp.img esp/* ::
    syslinux --install esp.img
    truncate -s 1G disk.raw
    printf 'label: gpt\n1MiB,64MiB,uefi\n65MiB,950MiB,linux\n' | sfdisk -q --no-tell-kernel disk.raw
    sfdisk -q --no-tell-kernel --part-attrs disk.raw 1 LegacyBIOSBootable
    dd if=/usr/lib/syslinux/mbr/gptmbr.bin of=disk.raw conv=notrunc status=none
    dd if=esp.img of=disk.raw bs=1M seek=1 conv=notrunc,sparse status=none
    rm -r esp esp.img
"""
ROOT_OFFSET_BYTES = 65 << 20


def cloud_image() -> Path:
    """Returns the image in qcow2 format, which is built once."""
    return obtain("cloud_image", digest(SUITE, PACKAGES, EXCLUDED, FILES, BOOT_PARTITION), _build) / "debian.qcow2"


def _build(into: Path) -> None:
    tell("rig: building a Debian cloud image (once, about two minutes)")
    root = into / "root"
    disk = into / "disk.raw"
    run("env", "INITRD=No", "mmdebstrap", "--quiet", "--mode=root", "--variant=essential", "--format=directory",
        "--include=" + ",".join(PACKAGES), "--dpkgopt=force-unsafe-io",
        *(f"--dpkgopt=path-exclude={pattern}" for pattern in EXCLUDED), SUITE, str(root))
    for path, text in FILES.items():
        put(root / path, text)
    run("unshare", f"--root={root}", "--mount-proc", "sh", "-euc", BOOT_PARTITION)
    shutil.move(root / "tmp/disk.raw", disk)
    run("mke2fs", "-q", "-F", "-t", "ext4", "-E", f"offset={ROOT_OFFSET_BYTES},nodiscard",
        "-d", str(root), str(disk), "950M")
    shutil.rmtree(root)
    # The hosts' root has qemu-img, which this machine may lack.
    convert = 'mount --bind "$1" "$2/mnt"; chroot "$2" qemu-img convert -f raw -O qcow2 /mnt/disk.raw /mnt/debian.qcow2'
    run("unshare", "--mount", "sh", "-euc", convert, "sh", str(into), str(image() / "root"))
    disk.unlink()
