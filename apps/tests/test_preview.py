"""What a deployment reads from the files of systems, shows, and asks."""

import contextlib
import io
import json
import os
import subprocess
from unittest import mock

import preview
from local_host import LocalHostTest
from remote import Failure

STORE = f"nix/store/{'a' * 32}"
SCRIPTED = {"init": "", f"{STORE}-stage-1-init.sh": 'echo -n "$passphrase" | cryptsetup luksOpen /dev/x root &> /dev/null\n'}
SYSTEMD = {"init": "", f"{STORE}-initrd-crypttab": "root /dev/x - \n"}


class PreviewTest(LocalHostTest):
    def setUp(self):
        super().setUp()
        self.output = self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.new = str(self.write("new/kernel-params", "").parent)


class Losses(PreviewTest):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.multiple(preview, BOOTED=f"{self.root}/booted", ACCEPTED=f"{self.root}/accepted"))
        os.environ["SSH_CONNECTION"] = "192.0.2.9 1 192.0.2.1 22"
        self.program("ip", """echo '[{"ifname": "eth0", "addr_info": [{"local": "192.0.2.1"}]}]'""")

    def losses(self):
        return preview.show_losses(self.host, self.new)

    def test_one_lost_key_is_critical_only_if_no_login_follows(self):
        self.write("booted/etc/ssh/authorized_keys.d/root", "ssh AAAA1\nssh AAAA2\n")
        self.write("new/etc/ssh/authorized_keys.d/root", "ssh AAAA2\n")
        self.assertEqual(self.losses(), [])
        self.assertEqual(preview.show_losses(self.host, self.new, is_for_next_boot=True), ["lacks 1 of root's 2 SSH keys"])

    def test_another_login_than_root_needs_its_key_and_sudo(self):
        os.environ["SUDO_USER"] = "nobody"
        self.write("booted/etc/ssh/authorized_keys.d/nobody", "ssh AAAA1\n")
        self.write("booted/etc/sudoers", "nobody ALL=(ALL:ALL) SETENV: NOPASSWD: ALL\n")
        self.write("new/etc/ssh/authorized_keys.d/root", "ssh AAAA1\n")
        self.write("new/etc/sudoers", "nobody ALL=(ALL:ALL) NOPASSWD: ALL\nALL ALL=(ALL:ALL) SETENV: ALL\n")
        self.assertEqual(self.losses(),
                         ["does not let nobody use sudo without a password", "lacks 1 of nobody's 1 SSH keys"])

    def serve_keys(self, system, *paths):
        self.write(f"{system}/etc/ssh/sshd_config", "".join(f"HostKey {path}\n" for path in paths))

    def test_another_host_key_is_critical_and_a_copy_is_not(self):
        key = self.write("persist/key", "secret")
        self.serve_keys("booted", key)
        self.serve_keys("new", self.write("a copy", "secret"))
        self.assertEqual(self.losses(), [])
        for other in [self.write("other", "another secret"), self.root / "to-be-generated"]:
            self.serve_keys("new", other)
            self.assertEqual(self.losses(), [f"has another SSH host key than {key} (services.openssh.hostKeys)"])

    def test_a_host_key_that_only_the_booted_system_installs_is_lost(self):
        key = self.write("etc/key", "secret")
        self.write(f"booted{key}", "secret")
        for system in ["booted", "new"]:
            self.serve_keys(system, key)
        self.assertRegex("".join(self.losses()), "another SSH host key")
        self.write(f"new{key}", "secret")
        self.assertEqual(self.losses(), [])

    def test_a_host_key_that_a_unit_binds_into_place_needs_that_unit_or_its_source(self):
        key = self.write("etc/key", "secret")
        source = self.write("persist/key", "secret")
        unit = f"Description=Bind mount or link {source} to '{key}'\n"
        self.write("booted/etc/systemd/system/persist-key.service", unit)
        for system in ["booted", "new"]:
            self.serve_keys(system, key)
        self.assertRegex("".join(self.losses()), "another SSH host key")
        self.write("new/etc/systemd/system/persist-key.service", unit)
        self.assertEqual(self.losses(), [])

        self.serve_keys("new", source)
        self.assertEqual(self.losses(), [])
        key.unlink()
        self.serve_keys("current-system", source)
        self.assertEqual(self.losses(), [], "a second deployment before the reboot")

    def test_one_dropped_host_key_is_critical_only_if_no_login_follows(self):
        kept = self.write("ed25519", "a")
        dropped = self.write("rsa", "b")
        self.serve_keys("booted", kept, dropped)
        self.serve_keys("new", kept)
        self.assertEqual(self.losses(), [])
        self.assertEqual(preview.show_losses(self.host, self.new, is_for_next_boot=True),
                         [f"lacks the SSH host key {dropped}"])

    def archive(self, files, compressor):
        for name, text in files.items():
            self.write(name, text)
        return subprocess.check_output(f"cpio --quiet -o -H newc | {compressor}", shell=True, cwd=self.root,
                                       input="\n".join(files).encode())

    def initrd(self, system, files, compressor):
        microcode = self.archive({"kernel/x86/microcode/AuthenticAMD.bin": "BZh91AY"}, "cat")
        self.write(f"{system}/initrd", "").write_bytes(microcode + self.archive(files, compressor))

    def test_both_kinds_of_initrd_are_read_after_the_microcode(self):
        self.initrd("new", {"init": ""}, "zstd")
        for files, compressor in [(SCRIPTED, "gzip"), (SCRIPTED, "xz"), (SYSTEMD, "zstd"), (SYSTEMD, "cat")]:
            self.initrd("booted", files, compressor)
            self.assertEqual(self.losses(), ["does not open the LUKS device root on /dev/x"], compressor)

    def test_a_key_file_must_stay_in_the_initrd(self):
        for system in ["booted", "new"]:
            self.initrd(system, {"init": "", f"{STORE}-initrd-crypttab": "root /dev/x /boot/key\n"}, "cat")
        self.write("booted/append-initrd-secrets", 'cp -Lr /a "$tmp/.initrd-secrets//boot/key"\n'
                                                   'cp -Lr /b "$tmp/.initrd-secrets//unused"')
        self.assertEqual(self.losses(), ["has an initrd without the key file /boot/key (boot.initrd.secrets)"])

    def test_a_card_keeps_a_custom_name_that_is_still_used(self):
        for path, text in [("systemd/network/10-a.link", "[Link]\nName=eth0"),
                           ("udev/rules.d/99-local.rules", 'A=="b", NAME="eth0"')]:
            rule = self.write(f"booted/etc/{path}", text)
            self.write("new/etc/systemd/network/a.network", "[Match]\nType=ether")
            self.assertEqual(self.losses(), [])
            self.write("new/etc/systemd/network/a.network", "[Match]\nName=eth0")
            self.assertEqual(self.losses(), ["configures eth0, but gives no card that name"])
            rule.unlink()

    def test_a_truncated_initrd_is_critical(self):
        self.initrd("booted", SYSTEMD, "gzip | head -c 60")
        self.assertIn("cannot unpack", self.losses()[0])

    def test_the_scripts_of_the_boot_loader_and_the_network_are_followed(self):
        for system, disk in [("booted", "/dev/x"), ("new", "/dev/y")]:
            xml = self.write(f"{system}/{STORE}-grub-config.xml", f'<attr name="devices">\n<string value="{disk}" /></attr>')
            installer = self.write(f"{system}/{STORE}-install-grub.sh", f"perl install-grub.pl {xml} $@")
            self.write(f"{system}/bin/switch-to-configuration", f"export INSTALL_BOOTLOADER='{installer}'")
        script = self.write(f"{STORE}-unit-script-start/bin/start", 'ip addr replace "192.0.2.1/24" dev "eth0"')
        self.write("booted/etc/systemd/system/network-addresses-eth0.service", f"ExecStart={script} ")
        self.assertEqual(self.losses(), ["does not install GRUB on /dev/x", "does not configure the address 192.0.2.1"])

    def test_mount_units_and_the_host_id_of_zfs_are_compared(self):
        for system, host_id in [("booted", "aaaa"), ("new", "bbbb")]:
            self.write(f"{system}/etc/hostid", host_id)
            self.write(f"{system}/etc/fstab", "pool/root / zfs defaults")
        self.write("booted/etc/systemd/system/etc-ssh.mount", "[Mount]\nWhere=/etc/ssh\n")
        self.write("booted/etc/systemd/system/media.mount", "[Mount]\nWhere=/media\n")
        self.assertEqual(self.losses(), ["does not mount /etc/ssh", "imports ZFS pools without networking.hostId 61616161"])

    def test_an_acknowledgement_covers_one_host_and_the_losses_that_were_shown(self):
        odd = "console='$(false)\x1b[2J"
        self.write("booted/kernel-params", f"quiet {odd}")
        losses = {self.host: self.losses()}
        self.assertRaisesRegex(Failure, "--accept-loss alpha", preview.refuse_losses, losses, ["beta"])
        preview.refuse_losses(losses, ["alpha"])
        preview.record_losses(losses)
        self.write("booted/kernel-params", f"quiet {odd} ip=dhcp")
        self.assertEqual(self.losses(), ["lacks the kernel parameter ip=dhcp"])
        self.assertIn("quiet", self.output.getvalue())
        self.assertNotIn("\x1b", self.output.getvalue())


def instance(name, replica=0, owner="manifest", volumes="alpha"):
    return {"name": name, "replica": replica, "instance": f"{name}-{replica}", "owner": owner, "volumesNode": volumes,
            "diskMiB": 0}


class Plans(PreviewTest):
    def setUp(self):
        super().setUp()
        current = self.write("manifest.json", json.dumps({"vms": {"nas": {"needs": ["mount:/nas"]}}}))
        self.enterContext(mock.patch("preview.MANIFEST", str(current)))
        self.manifest = self.write("new.json", json.dumps({"vms": {"db": {"runners": ["one"]}}}))
        self.new = str(self.manifest)

    def test_removals_are_found_even_if_the_agent_cannot_plan(self):
        self.program("blixard", "echo unknown field >&2; exit 1")
        vms = [instance("db"), instance("db", 1), instance("mail"), instance("own", owner="cli"),
               instance("web", volumes=None), instance("nas", volumes=None)]
        self.assertEqual(preview.show_plan(self.host, self.new, {"nodes": [{}], "vms": vms}), ["db-1", "mail-0", "nas-0"])
        self.assertIn("unknown field\nwarning", self.output.getvalue())

    def test_the_manifest_of_a_new_system_is_planned_by_its_own_cli(self):
        self.program("blixard", "echo old plan")
        manifest = self.write("system/etc/blixard/manifest.json", json.dumps({"vms": {}}))
        self.write("system/sw/bin/blixard", "#!/bin/sh\necho new plan").chmod(0o755)
        preview.show_plan(self.host, str(manifest), {"nodes": [{}], "vms": []})
        self.assertIn("new plan", self.output.getvalue())

    def test_removals_are_found_even_if_no_agent_responds(self):
        vms = {"db": {"runners": ["one", "two"], "diskMiB": 1}, "web": {"runners": ["one"]}}
        self.write("manifest.json", json.dumps({"vms": vms}))
        self.assertEqual(preview.show_plan(self.host, self.new, {}), ["db-1"])

    def test_a_damaged_manifest_is_refused(self):
        self.manifest.write_text("{")
        self.assertRaisesRegex(Failure, "is not JSON", preview.show_plan, self.host, self.new, {})

    def test_only_a_terminal_is_asked_and_the_default_is_no(self):
        def ask(answer, is_terminal=True, removed=("db-0",)):
            stdin = mock.Mock(isatty=lambda: is_terminal, readline=lambda: answer)
            with mock.patch.multiple("sys", stdin=stdin, stderr=self.output):
                preview.ask_about_removals(removed)

        ask("y\n")
        ask("", is_terminal=False)
        ask("", removed=[])
        for answer in ["", "\n", "no\n"]:
            self.assertRaisesRegex(Failure, "cancelled", ask, answer)
