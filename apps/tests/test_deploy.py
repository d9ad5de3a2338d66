"""When a deployment stops before it reaches the next host."""

import base64
import contextlib
import io
import json
import unittest
from dataclasses import dataclass
from unittest import mock

import deploy
from local_host import LocalHostTest
from remote import Failure, Unreachable


@dataclass(eq=False)
class FakeHost:
    name: str
    has_quorum: bool = False
    has_agent: bool = True
    has_new_boot_default: bool = False

    def run(self, _, script):
        self.has_new_boot_default |= "switch-to-configuration boot" in script
        return "active" if self.has_agent else "failed"


class Order(unittest.TestCase):
    def test_members_switch_before_new_hosts(self):
        systems = {FakeHost(name): name for name in ["alpha", "beta", "gamma"]}
        ordered = deploy.members_first(systems, {"nodes": [{"name": "gamma"}]})
        self.assertEqual(list(ordered.values()), ["gamma", "alpha", "beta"])


class Surveys(LocalHostTest):
    def test_a_disk_may_be_unplugged_if_the_host_boots_without_it(self):
        self.enterContext(contextlib.chdir(self.root))
        self.program("ip", "")
        self.write("hardware-alpha.nix", 'device = "/dev/disk/by-uuid/usb-1";')
        fstab = self.write("fstab", "/dev/disk/by-uuid/usb-1 /usb ext4 ro,nofail 0 2\n")
        self.enterContext(mock.patch("deploy.FSTAB", str(fstab)))
        deploy.check_survey(self.host)
        fstab.write_text("/dev/disk/by-uuid/usb-1 /usb ext4 ro 0 2\n")
        self.assertRaisesRegex(Failure, "lacks the disk usb-1", deploy.check_survey, self.host)

    def test_the_facts_of_another_machine_are_refused_even_with_a_byte_order_mark(self):
        self.enterContext(contextlib.chdir(self.root))
        link = {"isMain": True, "permanentMac": "02:00:00:00:00:01", "addresses": [{"Address": "192.0.2.1/24"}]}
        for mark in ["", "\N{BYTE ORDER MARK}"]:
            self.write("facts-alpha.json", mark + json.dumps({"links": [link]}))
            self.program("ip", "echo link/ether 02:00:00:00:00:01")
            deploy.check_survey(self.host)
            self.program("ip", "echo link/ether 02:00:00:00:00:02")
            self.assertRaisesRegex(Failure, "does not describe the machine", deploy.check_survey, self.host)


class Secrets(unittest.TestCase):
    def share(self, *secrets):
        hosts = [mock.Mock(**{"run.return_value": "\n" + base64.b64encode(secret).decode()}) for secret in secrets]
        for number, host in enumerate(hosts):
            host.name = f"host{number}"
        deploy.share_secret(hosts, may_create=False)

    def test_secrets_may_differ_only_in_their_final_line_breaks(self):
        self.share(b"secret", b"secret\n", b"secret\r\n")
        for other in [b"secret \n", b" secret", b"\nsecret"]:
            self.assertRaisesRegex(Failure, "not all the same", self.share, b"secret", other)


class Generations(LocalHostTest):
    def setUp(self):
        super().setUp()
        self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.shell = f"sed 's|/nix/var/nix|{self.root}|g; s|/run/booted-system|{self.root}/booted|g' | sh -eu"
        self.program("ssh", self.shell)
        self.program("nix-env", 'ln -sfn "$4" "$2"')
        for name in ["profiles", "gcroots", "booted"]:
            (self.root / name).mkdir()
        self.profile = self.root / "profiles/system"
        self.profile.symlink_to("system-1-link")

    def install(self, installer):
        self.program("switch-to-configuration", installer)
        deploy.install({self.host: str(self.root)}, mock.Mock(), is_for_next_boot=True, timeout=0)

    def test_a_system_has_a_gc_root_from_its_copy_until_its_installation(self):
        self.program("nix", f"exec test -L {self.root}/gcroots/*")
        deploy.copy_systems({self.host: str(self.root)}, is_dry_run=False)
        self.install("")
        self.assertEqual(list(self.root.glob("gcroots/*")), [])

    def test_a_failed_boot_loader_leaves_the_current_generation(self):
        self.assertRaisesRegex(Failure, "No space", self.install, "echo No space >&2; exit 1")
        self.assertEqual(self.profile.readlink().name, "system-1-link")

    def test_the_boot_loader_is_installed_although_the_connection_closes(self):
        self.program("ssh", f"{self.shell} 2>&1 | true")
        self.install(f"seq 100000 >&2 && touch {self.root}/installed")
        self.assertTrue((self.root / "installed").exists())

    def test_the_booted_system_gets_its_entry_without_a_switch(self):
        self.install(f"test ! -e {self.root}/profiles/system-profiles")
        self.write("etc/systemd/system/keep-booted-system.service", "[Unit]")
        self.install(f"test {self.root}/profiles/system-profiles/booted -ef {self.root}/booted")


class Switches(unittest.TestCase):
    def setUp(self):
        self.hosts = [FakeHost("alpha"), FakeHost("beta"), FakeHost("gamma")]
        self.locks = mock.Mock()

    def switch_all(self, switch, members=()):
        def read_status(host):
            return {"cluster": {"quorum": True}, "nodes": [{"name": name} for name in members]} if host.has_quorum else {}

        with mock.patch("outcome.read_status", read_status), mock.patch.multiple(
            deploy, read_status=read_status, switch=lambda host, *_: switch(host)
        ):
            deploy.install(dict.fromkeys(self.hosts, "/system"), self.locks, is_for_next_boot=False, timeout=0)

    def installed(self):
        return [host.name for host in self.hosts if host.has_new_boot_default]

    def test_the_hosts_of_a_new_cluster_need_no_quorum(self):
        self.switch_all(lambda _: None)
        self.assertEqual(self.installed(), ["alpha", "beta", "gamma"])

    def test_a_lock_that_is_lost_during_a_switch_leaves_the_boot_default(self):
        def switch(_):
            self.locks.check.side_effect = Failure("taken over", "")

        self.assertRaisesRegex(Failure, "taken over", self.switch_all, switch)
        self.assertEqual(self.installed(), [])

    def test_an_unreachable_host_does_not_cause_the_reboot_of_another(self):
        self.locks.acquire.side_effect = [Unreachable("down", ""), None, None]
        with mock.patch("deploy.cancel_reboot") as cancel:
            self.assertRaises(Unreachable, deploy.take_over, self.hosts, self.locks, 1)
        self.assertEqual([call.args[0] for call in cancel.call_args_list], self.hosts[1:])

    def test_a_renamed_member_must_rejoin(self):
        for host in self.hosts:
            host.has_quorum = True

        def switch(host):
            host.has_quorum = host.name != "beta"

        with self.assertRaisesRegex(Failure, "beta: its agent has not rejoined"):
            self.switch_all(switch, members=["alpha", "old", "gamma"])
        self.assertEqual(self.installed(), ["alpha"])

    def test_the_first_agent_must_outlast_the_later_switches(self):
        def switch(host):
            self.hosts[0].has_agent = host.name == "alpha"

        self.assertRaisesRegex(Failure, "alpha: its agent is not running", self.switch_all, switch)
        self.assertEqual(self.installed(), ["alpha"])
