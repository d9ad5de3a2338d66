"""Tests how many scenarios run at once, and the command that repeats one."""

import itertools
import os
import threading
import unittest
from unittest import mock

import together

CLAIMS = [f"scenario_{number}" for number in range(4 * together.MAX_RUNNING)]


@mock.patch("together.INTERVAL_SECONDS", 0.001)
def most_at_once(idle_seconds_per_look: float) -> int:
    """Returns how many scenarios have started when none has ended for many intervals."""
    looks, may_end = itertools.count(), threading.Event()
    started, at_once = list[str](), list[int]()

    def run(claim: str) -> together.Result:
        started.append(claim)
        may_end.wait()
        return True, 0.0

    def idle_seconds() -> float:
        look = next(looks)
        if look >= 10 * together.MAX_RUNNING and not may_end.is_set():
            at_once.append(threading.active_count() - threads_before)
            may_end.set()
        return look * idle_seconds_per_look

    threads_before = threading.active_count()
    results = together.run_side_by_side(CLAIMS, run, idle_seconds)
    assert sorted(results) == sorted(started) == sorted(CLAIMS)
    return at_once[0]


class Admission(unittest.TestCase):
    def test_a_busy_machine_runs_one_scenario_per_cpu(self) -> None:
        self.assertEqual(most_at_once(0), together.CPUS)

    def test_an_idle_machine_runs_more_up_to_the_limit(self) -> None:
        self.assertEqual(most_at_once(1), together.MAX_RUNNING)

    def test_work_at_a_low_priority_is_not_idle_time(self) -> None:
        stat = "".join(f"cpu{number} 500 500 500 0 0\n" for number in os.sched_getaffinity(0))
        with mock.patch("together.Path.read_text", return_value=stat):
            self.assertEqual(together._idle_seconds(), 0)


class Repeat(unittest.TestCase):
    def test_the_command_has_the_seed_of_a_randomised_scenario(self) -> None:
        output = "a\n  3 rounds, seed 17\n"
        self.assertEqual(together.repeat_command("a", output), "BLIXARD_SEED=17 tests/all --scenarios a")
        self.assertEqual(together.repeat_command("a", "a\n"), "tests/all --scenarios a")
