"""Tests of the observer for hosts with KVM."""

import unittest

from kvm.heartbeats import Heartbeats


def observe(*heartbeats: str) -> Heartbeats:
    observer = Heartbeats()
    for second, heartbeat in enumerate(heartbeats):
        observer.record(heartbeat, second)
    return observer


class HeartbeatsTest(unittest.TestCase):
    def test_consecutive_runs_pass(self) -> None:
        observer = observe("web-0 alpha-1 0", "db-0 beta-3 0", "web-0 alpha-1 1", "web-0 beta-2 0", "db-0 beta-3 1")
        observer.check()
        self.assertEqual([(run.host, run.begin, run.end) for run in observer.runs("web-0")],
                         [("alpha", 0, 2), ("beta", 3, 3)])

    def test_a_heartbeat_after_the_next_start_fails(self) -> None:
        observer = observe("web-0 alpha-1 0", "web-0 beta-2 0", "web-0 alpha-1 1", "web-0 beta-2 1")
        self.assertRaisesRegex(AssertionError, "overlap", observer.check)

    def test_a_guest_that_continues_on_two_hosts_fails(self) -> None:
        observer = observe("web-0 alpha-1 0", "web-0 alpha-1 1", "web-0 alpha-1 1")
        self.assertRaisesRegex(AssertionError, "both sides", observer.check)
