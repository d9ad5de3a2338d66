"""The layouts of public NixOS hosts, each under the name of its GitHub repository. Names and missing details are made up.

tests/evaluation/check_survey.py evaluates the same layouts with nixpkgs.
"""

import json
import unittest

from facts import Survey
from hardware import hardware_module, hardware_settings
from test_facts import ADDRESS, link, sections_of

DETECTED = """# Do not modify this file!
{ config, lib, pkgs, modulesPath, ... }:
{
  imports = [ (modulesPath + "/installer/scan/not-detected.nix") ];
  networking.useDHCP = lib.mkDefault true;
}"""
ROOT = "/dev/disk/by-label/system / ext4 x-initrd.mount 0 1\n"
ESP = "/dev/disk/by-partlabel/disk-main-ESP /boot vfat fmask=0022,dmask=0022 0 2\n"
MDSTAT = "Personalities : [raid1]\nmd0 : active raid1 sda2[0] sdb2[1]"


def device(name, kind, *children, at=None, **fields):
    path = f"/dev/mapper/{name}" if kind in ("crypt", "lvm") else f"/dev/{name}"
    return dict.fromkeys(["tran", "fstype", "uuid", "label"]) | {
        "name": path, "kname": f"/dev/{name}", "type": kind, "mountpoints": [at], "children": children} | fields


def disk(name, *children, **fields):
    return device(name, "disk", device(f"{name}2", "part", *children, **fields))


def mirror(*children, **fields):
    return [disk(name, device("md0", "raid1", *children, **fields)) for name in ("sda", "sdb")]


def encrypted(name, *children, **fields):
    return disk(name, device("vault", "crypt", *children, **fields), fstype="crypto_LUKS", uuid="1234")


def pool(name, *paths):
    return f"  pool: {name}\nconfig:\n\t{name}  ONLINE 0 0 0\n" + "".join(f"\t  {path}  ONLINE 0 0 0\n" for path in paths)


def host(fstab=ROOT, disks=None, **texts):
    defaults = {"links": [link("eth0", {"local": ADDRESS})], "hardware": DETECTED, "host_id": "0a0b0c0d", "host_name": "old",
                "boot_installer": "install-systemd-boot", "esp": "/boot", "hypervisor": "none", "architecture": "x86_64",
                "block_devices": json.dumps({"blockdevices": disks or [disk("sda", at="/")]})}
    return sections_of(fstab=fstab, **defaults | texts)


def surveyed(sections):
    """Returns the hardware file, the facts and the findings."""
    found = Survey(sections, ADDRESS)
    facts = found.facts()
    settings = hardware_settings(sections, found.findings)
    return hardware_module("alpha", DETECTED, settings, found.findings.gaps), facts, found.findings


# Each with a pattern for its hardware file.
KEPT = {
    "nix-community/nixos-install-scripts": (
        host(ROOT, mirror(device("vg-system", "lvm", at="/")), mdstat=MDSTAT, mdadm="HOMEHOST <ignore>",
             mapper_targets="vg-system: linear", kernel_params="boot.shell_on_fail loglevel=4",
             boot_installer="install-grub", grub_state="grub\n2.12\nno\n/dev/sda,/dev/sdb\n/boot"),
        r'swraid.enable = true.*"HOMEHOST <ignore>\\nMAILADDR root\\n".*\[ "boot.shell_on_fail" \]'),
    "Nickiel12/nicks-nix-config": (
        host(ROOT + ESP + "/dev/disk/by-uuid/77 /srv ext4 defaults 0 2\n/dev/disk/by-uuid/78 none swap defaults",
             [disk("sdc", at="/"), *mirror(at="/srv")], mdstat=MDSTAT, mdadm="MAILADDR root"),
        r"swapDevices.*MAILADDR root\\nHOMEHOST old"),
    "TheMaxMur/NixOS-Configuration": (
        host(ESP + "fast/root / zfs x-initrd.mount,zfsutil 0 0\nfast/nix /nix zfs x-initrd.mount,zfsutil 0 0\n"
             "fast/home /home zfs zfsutil 0 0", [disk("sda", fstype="zfs_member", label="fast")],
             zfs_imports="/zfs-import-a.service\n/zfs-import-b.service\n/zfs-import-c.service", zfs_encryption="-",
             zfs_devices=pool("fast", "/dev/disk/by-partuuid/1") + pool("a", "/dev/disk/by-id/2", "/dev/disk/by-id/3")),
        r'zfsutil.*extraPools = \[ "a" "b" "c" \].*"fast".devNodes = lib.mkDefault "/dev/disk/by-partuuid"'),
    "rodarima/jungle": (
        host(ROOT + "192.0.2.3:/home /home nfs nfsvers=3,rsize=1024,wsize=1024,cto,nofail 0 0\n"
             "none /sys/kernel/tracing tracefs defaults 0 0\n/dev/disk/by-label/swap none swap defaults"),
        "nofail.*tracefs"),
    "Redhawk18/nixos-config": (
        host(ROOT + "nas.lan:/files /mnt/nas nfs x-systemd.automount,x-systemd.idle-timeout=600,noauto 0 0",
             resolvers="search lan"), r'"nas.lan:/files".*automount.*search = \[ "lan" \]'),
    "chrisnharvey/nix-config": (
        host(ROOT.replace("mount", "mount,defaults,discard,noatime") + ESP), "noatime.*by-partlabel"),
}
# Each with a pattern for its gaps.
REFUSED = {
    "ofborg/infrastructure": (
        host(ESP + "tank/root / zfs x-initrd.mount,defaults 0 0", kernel_params="console=ttyS1,115200n8",
             links=[link("bond0", {"local": ADDRESS}, kind="bond")]), r"uplink bond0 .*\(bond\)"),
    "tomjaguarpaw/maralorn-config": (
        host(ROOT, [encrypted("sda", at="/")], kernel_params=f"ip={ADDRESS}::203.0.113.1", initrd_secrets="found"),
        "LUKS device vault.*parameter ip=.*initrd has secrets"),
    "CHN-beta/nixos": (
        host("tmpfs / tmpfs x-initrd.mount,size=16G,mode=755 0 0\n/nix/swap none swap defaults\n"
             "/dev/mapper/vault /nix btrfs x-initrd.mount,subvol=nix 0 0", [encrypted("sda", at="/nix")]),
        "tmpfs holds /etc/ssh, /var/lib/blixard.*/nix is on the LUKS device"),
    "Lykos153/nixos": (
        host(ROOT + "UUID=55 /nix bcachefs x-initrd.mount,compression=zstd 0 0"), "/nix has the type bcachefs"),
}


class Layouts(unittest.TestCase):
    def test_a_layout_is_kept_whole(self):
        for name, (sections, pattern) in KEPT.items():
            with self.subTest(name):
                module, _, findings = surveyed(sections)
                self.assertEqual(findings.gaps, [])
                self.assertRegex(module, f"(?s){pattern}")

    def test_a_layout_is_refused_with_its_cause(self):
        for name, (sections, pattern) in REFUSED.items():
            with self.subTest(name):
                self.assertRegex(surveyed(sections)[0], f"(?s)assertion = false.*{pattern}")
