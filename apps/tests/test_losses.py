"""Which differences between the booted and the new system are critical."""

import itertools
import json
import unittest
from collections import defaultdict

from boot_losses import boot_losses
from systems import Systems
from uplink_losses import uplink_losses

ADDRESS = {"addr_info": [{"local": "10.0.0.1"}]}
CARD = {"ifname": "eth0", "address": "52:54:00:00:00:01"}
HOST = {"connection": "10.0.0.9 1 10.0.0.1 22", "links": json.dumps([CARD | ADDRESS]), "layers": "disk raid1",
        "routes4": '[{"dev": "eth0", "gateway": "10.0.0.254"}]', "disk-drivers": "virtio_blk", "groups": "root",
        "devices": "8:1 /dev/sda1\n8:1 /dev/disk/by-uuid/AB\n8:2 /dev/sda2"}
STATIC = "[Network]\nAddress=10.0.0.1/24\n[Route]\nGateway=10.0.0.254\n"


def networkd(*files):
    return {"units": "systemd-networkd.service", "networkd": "".join(f"[File]\n[Match]\n{text}" for text in files)}


class Losses(unittest.TestCase):
    def check(self, booted, new, expected, **host):
        """`expected` is a part of the critical losses, or None if there are none."""
        def critical(after):
            systems = Systems(*(defaultdict(str, each) for each in (booted, after, HOST | host)))
            return "\n".join(loss.text for loss in [*boot_losses(systems), *uplink_losses(systems)] if loss.is_critical)

        with self.subTest(booted=booted, new=new):
            self.assertEqual(critical(booted), "")
            self.assertRegex(critical(new), expected or r"\A\Z")

    def check_key(self, key, cases, **common):
        for booted, new, expected in cases:
            self.check(common | {key: booted}, common | {key: new}, expected)

    def test_mounts(self):
        self.check_key("fstab", [
            ("/dev/sda1 / ext4 noatime", "UUID=AB / auto x-initrd.mount", None),
            ("/dev/sda1 / ext4", "/dev/sda2 / ext4", "from /dev/sda2"),
            ("/dev/sda1 / ext4", "/dev/sda1 / xfs", "as xfs"),
            ("/dev/sda1 /boot vfat", "", "not mount /boot"),
            ("/dev/sda1 /media ext4\n/dev/sda2 none swap", "", None),
            ("/dev/sda1 / btrfs subvol=/root", "/dev/sda1 / btrfs subvol=root", None),
            ("/dev/sda1 / btrfs subvol=root", "/dev/sda1 / btrfs", "subvol"),
            ("/dev/sda1 / btrfs subvol=root", "/dev/sda1 / btrfs subvol=root,subvol=other", "subvol=other"),
            ("pool/data /data zfs zfsutil", "pool/data /data zfs", "zfsutil"),
            ("none / tmpfs mode=755", "tmpfs / tmpfs", "mode=755"),
            ("/dev/sda1 /usb ext4 nofail", "/dev/sda1 /usb ext4", "nofail"),
            ("/dev/sda1 /persist ext4 x-initrd.mount", "/dev/sda1 /persist ext4", "x-initrd"),
            ("", "overlay /merged overlay", "no lowerdir"),
            ("", "systemd-1 /nas autofs", "no such device"),
            ("", "LABEL=gone /data ext4", "no such device"),
            ("", "LABEL=gone /data ext4 nofail", None),
        ])

    def test_kernel_parameters(self):
        self.check_key("kernel-params", [
            ("loglevel=4 root=fstab lsm=yama nohibernate", "lsm=landlock,yama", None),
            ("console=ttyS0 console=tty0", "console=tty0", "ttyS0"),
            ("virtio-blk.queue_depth=1", "", "queue_depth"),
            ("", "net.ifnames=0", "renames"),
        ])

    def test_boot_loaders(self):
        self.check_key("installer", [("systemd-boot", "install-systemd-boot.sh", None),
                                     ("install-grub.sh", "no-bootloader", "no boot loader"),
                                     ("bootinstall", "install-systemd-boot.sh", "instead of an external")])
        self.check_key("grub", [('<attr name="efiSupport"><bool value="true" /></attr>', "", "efiSupport"),
                                ('<attr name="bootPath"><string value="/boot2" /></attr>', "", "in /boot2")])
        self.check_key("grub-installer", [("export GRUB_ENABLE_CRYPTODISK=y", "", "enableCryptodisk")])

    def test_only_what_the_host_uses_of_an_initrd_counts(self):
        self.check_key("initrd-files", [
            ("bin/mdadm", "", "RAID"),
            ("extra-utils/bin/mdadm\nbin/lvm\nahci.ko.xz\nvirtio_blk.ko.xz", "mdadm/sbin/mdadm\nvirtio_blk.ko.zst", None),
            ("bin/sshd", "", "remote unlocking"),
            ("bin/sshd\netc/systemd/network/a.network", "bin/sshd", "a network"),
            ("virtio_blk.ko.xz", "", "driver virtio_blk"),
        ], modules="virtio_blk.ko.xz ahci.ko.xz")
        self.check({"initrd-files": "virtio_blk.ko.xz"}, {"modules": "ahci.ko.xz"}, None)

    def test_luks(self):
        scripted = {"stage-1": "  cryptsetup luksOpen /dev/sda1 root --allow-discards --key-file=/dev/sda2 \\"}
        self.check(scripted, {"initrd-crypttab": "root UUID=AB /dev/sda2"}, None)
        self.check(scripted, {"initrd-crypttab": "root UUID=AB - discard"}, "a key file")
        self.check(scripted, {"crypttab": "root UUID=AB /dev/sda2"}, "does not open")
        self.check_key("initrd-crypttab", [("root /dev/sda1 - tpm2-device=auto", "root /dev/sda1", "the TPM"),
                                           ("root /dev/sda1", "other /dev/sda1", "as other")],
                       fstab="/dev/mapper/root / ext4")

    def test_a_new_luks_device_must_not_block_the_boot(self):
        self.check_key("initrd-crypttab", [("", "data /dev/sda2 -", "passphrase of data"),
                                           ("", "data UUID=gone /key", "no such device"),
                                           ("", "data /dev/sda2 - tpm2-device=auto", None)])

    def test_the_drivers_of_lvm_volumes_count(self):
        self.check({"initrd-files": "dm-raid.ko.xz"}, {"modules": "dm-raid.ko.xz"}, "dm_raid",
                   **{"layer-drivers": "dm_raid"})

    def test_only_a_newer_kernel_can_have_renamed_a_driver(self):
        booted = {"modules": "r8125.ko", "kernel": "6.12.9"}
        card = {"card-drivers": "r8125"}
        self.check(booted, {"kernel": "6.18.1"}, None, **card)
        self.check(booted, {"kernel": "6.18.1"}, "driver r8125", **card, **{"external-drivers": "r8125"})
        self.check(booted, {"kernel": "6.6.80"}, "driver r8125", **card)
        self.check(booted, {"kernel": "6.6.80", "built-in": "kernel/net/r8125.ko"}, None, **card)

    def test_addresses(self):
        scripted = {"network-scripts": 'ip addr replace "10.0.0.1/24" dev "eth0"\nip route add default via 10.0.0.254'}
        for booted in [scripted, {"units": "dhcpcd.service"}, {"units": "NetworkManager.service"}]:
            self.check(booted, networkd(f"PermanentMACAddress={CARD['address']}\n{STATIC}"), None)
            self.check(booted, networkd("Name=eth*\n[Network]\nBridge=br0\n", f"Name=br0\n{STATIC}"), None)
            self.check(booted, networkd(f"Name=eth9\n{STATIC}"), "address 10.0.0.1")
            self.check(booted, networkd("Name=eth0\n[Network]\nAddress=10.0.0.1/24\n"), "gateway")
        self.check(scripted, {"units": "dhcpcd.service"}, "address")
        self.check({"units": "dhcpcd.service"}, networkd("Type=ether\n[Network]\nDHCP=yes\n"), None)

    def test_links(self):
        bond = json.dumps([CARD | {"master": "bond0"}, {"ifname": "bond0", "linkinfo": {"info_kind": "bond"}} | ADDRESS])
        scripted = {"network-scripts": 'ip link add name "bond0" type bond'}
        self.check(scripted, networkd("[NetDev]\nKind=bond\n"), None, links=bond)
        self.check(scripted, {}, "bond0", links=bond)
        tunnel = json.dumps([{"ifname": "tailscale0", "linkinfo": {"info_kind": "tun"}} | ADDRESS])
        self.check({"units": "tailscaled.service"}, {}, "tailscaled", links=tunnel)
        self.check({"units": "tailscaled.service\niwd.service"}, {}, None)
        self.check({"units": "iwd.service"}, {}, "Wi-Fi", wireless="eth0")

    def test_the_address_must_stay_connected_to_a_card(self):
        def declared(card):
            return networkd(f"Name={card}\n[Network]\nBridge=br0\n", f"Name=br0\n{STATIC}")

        def scripted(card):
            return {"network-scripts": f'ip link set dev "{card}" master "br0"\nip addr replace "10.0.0.1/24" dev "br0"'}

        links = json.dumps([CARD | {"master": "br0"}, {"ifname": "br0", "linkinfo": {"info_kind": "bridge"}} | ADDRESS])
        for booted, new in itertools.product([declared, scripted], repeat=2):
            self.check(booted("eth0"), new("eth0"), None, links=links, routes4="")
            self.check(booted("eth0"), new("eth9"), "address 10.0.0.1", links=links, routes4="")

    def test_a_bond_keeps_its_mode(self):
        bond = {"info_kind": "bond", "info_data": {"mode": "802.3ad"}}
        links = json.dumps([{"ifname": "bond0", "linkinfo": bond} | ADDRESS])
        booted = {"network-scripts": "ip link add name bond0 type bond\n mode 802.3ad"}
        self.check(booted, networkd("[NetDev]\nKind=bond\n[Bond]\nMode=802.3ad\n"), None, links=links)
        self.check(booted, networkd("[NetDev]\nKind=bond\n"), "mode 802.3ad", links=links)

    def test_sshd_can_exclude_root_in_several_ways(self):
        self.check_key("sshd", [("", "AllowUsers ada", "root"), ("", "AllowUsers ada root@10.*", None),
                                ("", "AllowGroups wheel", "root"), ("", "DenyUsers r*", "root"),
                                ("", "DenyUsers root@10.9.*", None),
                                ("", "PermitRootLogin forced-commands-only", "root")], units="sshd.service")

    def test_logins(self):
        self.check_key("units", [("sshd.service", "sshd.socket", None), ("sshd.service", "", "port 22")])
        self.check_key("sshd", [("Port 22", "Port 23", "port 22"), ("", "PermitRootLogin no", "root")], units="sshd.service")
        self.check_key("keys", [("ssh AAAA1\nssh AAAA2", "ssh AAAA2", None), ("ssh AAAA1", "ssh AAAA2", "SSH keys")])
