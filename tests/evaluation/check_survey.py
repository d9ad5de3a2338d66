"""Evaluates the survey's files with the templates, and compares the result with the surveyed host.

It needs NIX_PATH=nixpkgs=DIR:microvm=DIR, and builds nothing.
"""

import json
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(REPOSITORY / "apps"), str(REPOSITORY / "apps/tests")]

from test_facts import ADDRESS, link  # noqa: E402
from test_layouts import KEPT, REFUSED, ROOT, device, encrypted, host, surveyed  # noqa: E402

RELEASED = "agent/tests/released/11/template"


def entries(fstab):
    rows = [line.split() for line in fstab.splitlines() if line.strip() and not line.startswith("#")]
    return sorted([*row[:3], sorted(set(row[3].split(","))), *row[4:]] for row in rows)


class Evaluation(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.scratch = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))

    def evaluate(self, sections, *, own="", template="hosts", is_resolved=False):
        module, facts, _ = surveyed(sections)
        if is_resolved:
            module = re.sub(r".*; it needs .*\n", "", module)
        site = f'{{ sshKey = "ssh-ed25519 AAAA"; hosts.alpha = {{ address = "{ADDRESS}"; modules = [ {{ {own} }} ]; }}; }}'
        files = {"hardware-alpha.nix": module, "facts-alpha.json": json.dumps(facts), "site.nix": site, "vms.nix": "{ }",
                 "host.nix": "{ }"}
        for name, text in files.items():
            (self.scratch / name).write_text(text)
        return json.loads(subprocess.check_output([
            "nix-instantiate", "--eval", "--strict", "--json", "--read-write-mode", "--store", self.scratch,
            "--option", "build-users-group", "", Path(__file__).with_name("surveyed-host.nix"),
            "--argstr", "template", REPOSITORY / template, "--argstr", "directory", self.scratch]))

    def assert_kept(self, sections, built):
        self.assertEqual(built["failed"], [])
        self.assertEqual([warning for warning in built["warnings"] if not warning.startswith("services.blixard")], [])
        self.assertEqual(entries(built["fstab"]), entries(sections["fstab"]))
        self.assertLessEqual(set(sections["kernel-params"].split()), set(built["kernelParams"]))

    def test_a_kept_layout_has_the_same_fstab_and_can_be_surveyed_again(self):
        for name, (sections, _) in KEPT.items():
            with self.subTest(name):
                built = self.evaluate(sections)
                self.assert_kept(sections, built)
                again = {"fstab": built["fstab"], "kernel-params": " ".join(built["kernelParams"]),
                         "boot-script": built["installer"], "mount-units": "\n".join(built["mountUnits"])}
                self.assertEqual(surveyed(sections | again)[2].gaps, [])

    def test_a_refused_layout_does_not_build_even_with_the_released_template(self):
        for name, (sections, pattern) in REFUSED.items():
            with self.subTest(name):
                self.assertRegex(" ".join(self.evaluate(sections, template=RELEASED)["failed"]), pattern)

    def test_unusual_text_and_an_imported_copy_of_a_mount_change_nothing(self):
        sections = host(ROOT + '/dev/disk/by-label/a\\x20b /${a}"\\040ü ext4 x-systemd.growfs,context="a,b" 0 0\n'
                        "/swap none swap defaults", kernel_params="a=${b} loglevel=7")
        own = 'fileSystems."/".device = "/dev/disk/by-label/system"; swapDevices = [ { device = "/swap"; } ];'
        self.assert_kept(sections, self.evaluate(sections, own=own, template=RELEASED))

    def test_host_keys_are_kept_even_with_the_released_template(self):
        built = self.evaluate(host(ssh_host_keys="/persist/key"), template=RELEASED)
        self.assertEqual((built["failed"], built["hostKeys"]), ([], ["/persist/key"]))

    def test_an_encrypted_host_with_the_scripted_initrd_of_an_old_release_builds(self):
        sections = host(ROOT, [encrypted("sda", device("vg-system", "lvm", at="/"))], mapper_targets="vg-system: linear",
                        scripted_initrd="yes", kernel_params="apparmor=1 security=apparmor", release="23.11")
        built = self.evaluate(sections, is_resolved=True)
        self.assertEqual((built["failed"], built["warnings"]), ([], []))
        self.assertIn("x-systemd.device-timeout=infinity", built["fstab"])

    def test_a_bond_needs_a_module_about_the_network(self):
        sections = host(links=[link("bond0", {"local": ADDRESS}, kind="bond")])
        (failed,) = self.evaluate(sections, own='time.timeZone = "UTC";', is_resolved=True)["failed"]
        self.assertIn(ADDRESS, failed)
        own = 'networking.bonds.bond0.interfaces = [ "eth0" ];'
        self.assert_kept(sections, self.evaluate(sections, own=own, is_resolved=True))

    def test_an_unknown_boot_loader_does_not_build(self):
        self.assertIn("boot.loader", " ".join(self.evaluate(host(boot_installer=""))["failed"]))

    def test_mirrored_grub_gets_the_same_installer(self):
        before = self.evaluate(host(boot_installer=""), own="""boot.loader.grub = {
          efiSupport = true; efiInstallAsRemovable = true; enableCryptodisk = true; extraConfig = "serial\\nset a=<b>";
          mirroredBoots = map (path: { inherit path; devices = [ "nodev" ]; }) [ "/boot0" "/boot1" ]; };""")
        derivations = json.loads(subprocess.check_output([
            "nix", "--extra-experimental-features", "nix-command", "derivation", "show", "--store", self.scratch,
            *before["grubConfigs"]]))
        variables = [one.get("structuredAttrs", one["env"]) for one in derivations.get("derivations", derivations).values()]
        configs = sorted(one.get("text") or json.loads(one["__json"])["text"] for one in variables)
        sections = host(boot_installer="install-grub", boot_script=before["installer"], grub_configs="".join(configs))
        after = self.evaluate(sections)
        self.assertEqual((after["failed"], after["installer"]), ([], before["installer"]))

    def test_the_template_waits_for_its_main_link_and_collects_only_unlisted_systems(self):
        built = self.evaluate(host(links=[link("eth0", {"local": ADDRESS}), link("eth1", {"local": "10.0.0.2"})]),
                              own="boot.loader.systemd-boot.configurationLimit = 8;")
        self.assertEqual(built["awaited"], ["40-eth0"])
        self.assertIn("--delete-generations +8", built["collector"]["preStart"])
        self.assertEqual(built["collector"]["requires"], ["keep-booted-system.service"])


if __name__ == "__main__":
    unittest.main()
