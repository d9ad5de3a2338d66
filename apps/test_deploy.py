"""When a deployment stops before it reaches the next host."""

import unittest
from dataclasses import dataclass
from unittest import mock

import deploy
from remote import Failure


@dataclass(eq=False)
class FakeHost:
    name: str
    has_quorum: bool = False
    has_agent: bool = True
    has_new_boot_default: bool = False

    def run(self, _, script):
        self.has_new_boot_default |= "switch-to-configuration boot" in script
        return "active" if self.has_agent else "failed"


class Switches(unittest.TestCase):
    def setUp(self):
        self.hosts = [FakeHost("alpha"), FakeHost("beta"), FakeHost("gamma")]

    def switch_all(self, switch, members=()):
        def read_status(host):
            return {"cluster": {"quorum": True}, "nodes": [{"name": name} for name in members]} if host.has_quorum else {}

        with mock.patch("outcome.read_status", read_status), mock.patch.multiple(
            deploy, read_status=read_status, switch=lambda host, *_: switch(host)
        ):
            deploy.install(dict.fromkeys(self.hosts, "/system"), is_for_next_boot=False, timeout=0)

    def installed(self):
        return [host.name for host in self.hosts if host.has_new_boot_default]

    def test_the_hosts_of_a_new_cluster_need_no_quorum(self):
        self.switch_all(lambda _: None)
        self.assertEqual(self.installed(), ["alpha", "beta", "gamma"])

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
