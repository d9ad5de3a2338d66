"""What the hardware file keeps, and where the survey stops."""

import re
import unittest

from hardware import hardware_module
from test_layouts import MDSTAT, ROOT, device, disk, encrypted, host, mirror, pool, surveyed

ZFS_ROOT = "tank/root / zfs defaults 0 0"
VOLUME = device("vg-a", "lvm", at="/")
BTRFS = {"fstype": "btrfs", "uuid": "9"}
DEFAULT_KEYS = [f"/etc/ssh/ssh_host_{name}_key" for name in ("rsa", "ed25519", "mldsa44_ed25519", "ecdsa_nistp384")]
GAPS = {
    "no root file system": host(""),
    "line 2 of /etc/fstab": host(ROOT + "/dev/sdb"),
    "listed twice": host(ROOT + ROOT),
    "type fuse.mergerfs": host(ROOT + "/a:/b /c fuse.mergerfs"),
    "fsType xfs": host("/dev/sda2 / auto", [disk("sda", at="/", fstype="xfs")]),
    "credentials=/run/secrets/nas": host(ROOT + "//nas/a /a cifs credentials=/run/secrets/nas"),
    "requires=vpn.service": host(ROOT + "nas:/a /a nfs x-systemd.requires=vpn.service"),
    "network in the initrd": host("nas:/a / nfs x-initrd.mount"),
    "fstab mount /var/lib;": host(mount_units="/run/wrappers\n/tmp\n/var/lib"),
    "lsblk": host(block_devices=""),
    "/dev/vg/a of the mount /a is not active": host(ROOT + "/dev/vg/a /a ext4 noauto"),
    "of type thin": host(ROOT, [disk("sda", VOLUME)], mapper_targets="vg-a: thin"),
    "mount / is on the LUKS": host(ROOT, [disk("sda", VOLUME), encrypted("sdb", VOLUME)], mapper_targets="vg-a: linear"),
    "LUKS device vault": host(ROOT, [disk("sda", at="/", **BTRFS), encrypted("sdb", **BTRFS)]),
    "pool tank is on the LUKS": host(ZFS_ROOT, [encrypted("sda", fstype="zfs_member", label="tank")]),
    "without a LUKS header": host(ROOT, [disk("sda", device("a", "crypt", at="/"))]),
    "crypttab unlocks vault": host(ROOT, [encrypted("sda", at="/")], crypttab="vault"),
    "randomEncryption": host(ROOT + "/dev/mapper/a none swap", [disk("sda", device("a", "crypt"))],
                             fstab_devices="/dev/mapper/a /dev/a"),
    "iscsi disk": host(ROOT, [disk("sda", at="/") | {"tran": "iscsi"}]),
    "bcache0": host(ROOT, [disk("sda", device("bcache0", "disk", at="/"))]),
    "NVMe disks on the network": host(nvme_transports="pcie\ntcp"),
    "imports the pool tank": host(zfs_devices=pool("tank", "/dev/sdb")),
    "not in one directory": host(ZFS_ROOT, zfs_devices=pool("tank", "/dev/sdb", "/dev/disk/by-id/a")),
    "tank/root is encrypted": host(ZFS_ROOT, zfs_encryption="-\ntank/root"),
    "SSH host key /run/secrets.d/1/key": host(ssh_host_keys="/run/secrets.d/1/key"),
    "SSH host key /etc/ssh/key": host(ssh_host_keys="/etc/ssh/key", mounted_host_keys="/etc/ssh/key"),
    "/ is on /dev/root": host("/dev/root / ext4 x-initrd.mount 0 1"),
    "system.boot.extraInitrd": host(extra_initrds="org.nixos.extra-initrd.v1"),
    "driver of eth0": host(external_drivers="eth0"),
    "extraInstallCommands": host(boot_script='#!/bin/sh\n/a/bin/systemd-boot "$@"\nrsync -a /boot/ /boot2'),
}


class Hardware(unittest.TestCase):
    def test_each_gap_is_named_once(self):
        for cause, sections in GAPS.items():
            with self.subTest(cause):
                (gap,) = surveyed(sections)[2].gaps
                self.assertIn(cause, gap)

    def test_lvm_on_luks_on_raid_keeps_every_layer(self):
        disks = mirror(device("vault", "crypt", VOLUME), fstype="crypto_LUKS", uuid="12")
        module, _, _ = surveyed(host(ROOT, disks, mdstat=MDSTAT, mapper_targets="vg-a: linear"))
        self.assertRegex(module, '(?s)swraid.enable = true.*"vault".device = lib.mkDefault "/dev/disk/by-uuid/12"')

    def test_the_raid_monitor_keeps_a_recipient(self):
        for kept, expected in [("", "root"), ("MAILADDR ada\n", "ada")]:
            module, _, _ = surveyed(host(ROOT, mirror(at="/"), mdstat=MDSTAT, mdadm=f"{kept}PROGRAM /nix/store/a/bin/true"))
            self.assertEqual(re.findall(r"MAILADDR (\w+)", module), [expected])

    def test_the_storage_of_a_container_is_left_out(self):
        disks = [disk("sda", at="/"), disk("sdb", device("vg-c", "lvm", at="/var/lib/incus/c"))]
        module, _, findings = surveyed(host(ROOT, disks, mapper_targets="vg-c: thin"))
        self.assertNotRegex(module, "incus|assertion")
        self.assertIn("/var/lib/incus/c is not in /etc/fstab", findings.warnings[-1])

    def test_host_keys_are_kept_unless_they_are_the_defaults(self):
        self.assertNotIn("hostKeys", surveyed(host(ssh_host_keys="/etc/ssh/ssh_host_ed25519_key"))[0])
        module, _, _ = surveyed(host(ssh_host_keys="/etc/ssh/ssh_host_rsa_key\n/persist/key"))
        self.assertIn('hostKeys = lib.mkDefault [ { path = "/etc/ssh/ssh_host_rsa_key"; type = "rsa"; } '
                      '{ path = "/persist/key"; type = "ed25519"; } ];', module)

    def test_the_default_host_keys_of_each_release_are_not_pinned(self):
        for count in (2, 3, 4):
            self.assertNotIn("hostKeys", surveyed(host(ssh_host_keys="\n".join(DEFAULT_KEYS[:count])))[0])

    def test_a_key_that_only_some_releases_have_is_pinned_if_it_is_the_only_one(self):
        for key, kind in zip(DEFAULT_KEYS[2:], ["mldsa44-ed25519", "ecdsa"], strict=True):
            self.assertIn(f'{{ path = "{key}"; type = "{kind}"; }}', surveyed(host(ssh_host_keys=key))[0])

    def test_a_host_need_not_persist_the_keys_that_newer_releases_add(self):
        sections = host("none / tmpfs\n/dev/sda2 /var ext4", [disk("sda", at="/var")],
                        ssh_host_keys="\n".join(["/var/key", *DEFAULT_KEYS[2:]]))
        self.assertEqual(surveyed(sections)[2].gaps, [])

    def test_a_scripted_initrd_is_noted(self):
        self.assertNotIn("scripted", " ".join(surveyed(host())[2].warnings))
        self.assertIn("scripted initrd", " ".join(surveyed(host(scripted_initrd="yes"))[2].warnings))

    def test_the_successor_of_a_scripted_initrd_also_waits_for_a_passphrase_without_a_timeout(self):
        fstab = ROOT + "/dev/vg/a /home ext4 defaults\n/dev/sdb2 /nix ext4 x-initrd.mount"
        disks = [encrypted("sda", device("vg-r", "lvm", at="/"), device("vg-a", "lvm", at="/home")), disk("sdb", at="/nix")]
        for is_scripted, expected in [("yes", ["/"]), ("", [])]:
            module, _, _ = surveyed(host(fstab, disks, scripted_initrd=is_scripted))
            self.assertEqual(re.findall(r'fileSystems."(\S+)" = .*"x-systemd.device-timeout=infinity"', module), expected)

    def test_what_only_old_releases_accept_is_left_out(self):
        self.assertIn('kernelParams = [ "quiet" ]', surveyed(host(kernel_params="security=apparmor quiet"))[0])
        self.assertNotIn("hidpi", hardware_module("alpha", "{\n  hardware.video.hidpi.enable = true;\n}", {}, []))

    def test_the_root_pool_is_not_imported_by_force(self):
        self.assertIn("forceImportRoot = lib.mkDefault false", surveyed(host(ZFS_ROOT))[0])
        self.assertNotIn("zfs", surveyed(host())[0])

    def test_a_tmpfs_may_hold_etc_if_the_host_keys_are_elsewhere(self):
        fstab = "none / tmpfs\n/dev/sda2 /var ext4"
        self.assertEqual(surveyed(host(fstab, [disk("sda", at="/var")], ssh_host_keys="/var/key"))[2].gaps, [])
        self.assertIn("tmpfs holds /keys;", surveyed(host(fstab, ssh_host_keys="/keys/key"))[2].gaps[0])

    def test_a_password_is_not_copied(self):
        module, _, _ = surveyed(host(ROOT + "//nas/a /a cifs guest,password=sesame"))
        self.assertIn("has a password", module)
        self.assertNotIn("sesame", module)

    def test_text_from_a_host_stays_text(self):
        module, _, findings = surveyed(host(ROOT + 'none /${a}"\\040b tmpfs\nnone /\x1b[2J other'))
        self.assertIn(r'fileSystems."/\${a}\" b"', module)
        self.assertIn(r"/\x1b[2J", findings.gaps[0])
