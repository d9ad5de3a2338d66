"""When the reboot after a switch is cancelled, and when the switch has succeeded."""

import unittest
from unittest import mock

import switch
from local_host import LocalHostTest
from remote import Failure, Unreachable, script_file


class SimulatedHost:
    """A host and its clock. An open connection works even while no login does."""

    name = "alpha"

    def __init__(self, duration, refuses=lambda _: False):
        self.duration = duration
        self.refuses = refuses
        self.now = 0
        self.is_connected = True
        self.logins = []
        self.is_confirmed = False
        self.say = mock.Mock()

    def log_out(self):
        self.is_connected = False

    def advance(self, seconds):
        self.now += seconds

    def read_state(self, action):
        if not self.is_connected:
            self.logins.append(self.now)
            if self.refuses(self.now):
                raise Unreachable("refused", "")
        self.is_connected = True
        self.is_confirmed |= action == "confirm"
        return "running" if self.now < self.duration else "0"

    def confirm(self):
        clock = mock.Mock(monotonic=lambda: self.now, sleep=self.advance)
        with mock.patch.multiple(switch, time=clock, read_state=SimulatedHost.read_state):
            return switch.confirm(self, timeout=300)


class Logins(unittest.TestCase):
    def test_a_switch_costs_one_login_at_its_end_and_two_per_timeout(self):
        for duration, logins in [(20, [20]), (400, [150, 300, 400])]:
            host = SimulatedHost(duration)
            self.assertEqual((host.confirm(), host.logins), ("0", logins))

    def test_an_open_connection_neither_cancels_nor_postpones_the_reboot(self):
        for duration in [20, 1000]:
            host = SimulatedHost(duration, refuses=lambda _: True)
            self.assertRaisesRegex(Failure, "cannot log in", host.confirm)
            self.assertFalse(host.is_confirmed)
            self.assertLess(len(host.logins), 25)

    def test_the_network_may_be_away_for_a_minute(self):
        self.assertEqual(SimulatedHost(20, refuses=lambda now: now < 80).confirm(), "0")


class Verdicts(unittest.TestCase):
    def test_only_the_units_of_guests_may_fail(self):
        guests = "warning: the following units failed: blixard-auto@db-0.service, blixard-vm@web-0.service"
        self.assertTrue(switch.only_guests_failed(guests))
        for log in ["", f"{guests}, blixard.service", f"Failed to run activate script\n{guests}",
                    f"Failed to start local-fs.target\n{guests}", f"warning: user activation for root failed\n{guests}",
                    f"warning: failed to stat /run/user/0 for user root; skipping: I/O error\n{guests}"]:
            self.assertFalse(switch.only_guests_failed(log), log)


class Scripts(LocalHostTest):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch("switch.STATE", f"{self.root}/state"))
        self.calls = self.write("calls", "")
        self.program("systemctl", f'echo "$*" >> {self.calls}; [ "$1" = stop ] || [ -e "{self.root}/$3" ]')

    def test_only_a_confirmation_outside_emergency_mode_stops_the_timer(self):
        self.write("state.result", "4\n")
        emergency = self.write("emergency.target", "")
        self.assertRaisesRegex(Failure, "emergency mode", switch.read_state, self.host, "confirm")
        emergency.unlink()
        self.assertEqual(switch.read_state(self.host, "postpone"), "4")
        self.assertNotIn("stop", self.calls.read_text())
        self.assertEqual(switch.read_state(self.host, "confirm"), "4")
        self.assertIn("stop", self.calls.read_text())

    def test_an_expired_timer_reboots_and_cannot_be_confirmed(self):
        self.program("sleep", "")
        self.program("switch-to-configuration", "")
        self.host.run("switch", script_file("rollback.sh", switch.STATE, str(self.root), "2"))
        self.assertEqual(self.calls.read_text(), "reboot\n")
        self.assertRaisesRegex(Failure, "has returned", switch.read_state, self.host, "confirm")
