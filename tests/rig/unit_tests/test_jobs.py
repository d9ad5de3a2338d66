"""Tests which jobs run at once, and how they are reported."""

import sys
import tempfile
import unittest
from fnmatch import filter as matching
from pathlib import Path

from suite.catalog import scenario_directories
from suite.jobs import SCENARIO, Job, Result, describe, excerpt, next_job, repeat_commands, run_jobs
from suite.weights import ALONE, WEIGHTS


def admitted(*weights: float) -> list[float]:
    """Returns the weights of the jobs that start on two CPUs before any has ended."""
    waiting = [Job(str(number), [], weight) for number, weight in enumerate(weights)]
    running: list[Job] = []
    while job := next_job(waiting, running, cpus=2):
        waiting.remove(job)
        running.append(job)
    return [job.weight for job in running]


def run(*jobs: Job) -> dict[str, Result]:
    with tempfile.TemporaryDirectory() as logs:
        return {result.job.name: result for result in run_jobs(jobs, Path(logs), cpus=2)}


class Admission(unittest.TestCase):
    def test_the_total_weight_is_as_close_to_the_cpus_as_possible(self) -> None:
        self.assertEqual(admitted(1, 1, 1), [1, 1])
        self.assertEqual(admitted(0.6, 0.6, 0.6, 0.6), [0.6, 0.6, 0.6])
        self.assertEqual(admitted(1, 0.6, 0.6, 0.6), [1, 0.6, 0.6])

    def test_a_job_that_runs_alone_is_neither_joined_nor_overtaken(self) -> None:
        self.assertEqual(admitted(ALONE, 0.1), [ALONE])
        self.assertEqual(admitted(0.1, ALONE, 0.1), [0.1])

    def test_a_job_that_waits_for_its_prerequisite_is_overtaken(self) -> None:
        other = Job("other", [], 1)
        self.assertEqual(next_job([Job("test", [], 1, "build"), other], [Job("build", [], 1)], cpus=2), other)

    def test_one_background_job_runs_beside_a_full_queue(self) -> None:
        first, second = Job("build of one", [], 1), Job("build of two", [], 1)
        scenario, full = Job("scenario", [], 1), Job("full", [], 2)
        self.assertEqual(next_job([scenario, first, second], [full], cpus=2), first)
        self.assertIsNone(next_job([scenario, second], [full, first], cpus=2))

    def test_a_background_job_takes_no_room_from_the_others(self) -> None:
        first, second = Job("build of one", [], 1), Job("build of two", [], 1)
        alone = Job("scenario", [], ALONE)
        self.assertEqual(next_job([second, alone], [first], cpus=2), alone)
        self.assertEqual(next_job([second], [first], cpus=2), second)

    def test_no_weight_names_a_missing_scenario(self) -> None:
        names = [SCENARIO + name for name in scenario_directories()]
        self.assertEqual([it for it in WEIGHTS if it.startswith(SCENARIO) and not matching(names, it)], [])


class Results(unittest.TestCase):
    def test_a_failure_stops_only_the_jobs_that_require_it(self) -> None:
        results = run(Job("build", ["false"], 1), Job("test", ["true"], 1, "build"), Job("other", ["true"], 1, "absent"))
        self.assertEqual({name: it.passed for name, it in results.items()}, {"build": False, "test": False, "other": True})

    def test_cpu_time_includes_child_processes_and_hosts(self) -> None:
        busy = [sys.executable, "-c", "import time\nwhile time.process_time() < 0.2: pass"]
        results = run(Job("child", ["sh", "-c", '"$@"; exit', "sh", *busy], 1),
                      Job("hosts", ["echo", "rig: used 12.5 CPU seconds"], 1))
        self.assertGreater(results["child"].cpu_seconds, 0.19)
        self.assertEqual(results["hosts"].cpu_seconds, 12.5)

    def test_a_job_that_passes_names_the_tests_that_it_skipped(self) -> None:
        output = "test a_skipped_step ... ok\nskipped XFS: cannot find mkfs.xfs\ntest b ... ok\n"
        report = describe(Result(Job("tests", [], 1), passed=True, output=output))
        self.assertEqual(report.splitlines()[1:], ["skipped XFS: cannot find mkfs.xfs"])

    def test_a_panic_in_the_middle_of_a_long_output_is_shown(self) -> None:
        shown = excerpt("line\n" * 500 + "thread 'a' panicked at a.rs:1:\nthe cause\n" + "line\n" * 500)
        self.assertIn("the cause", shown)
        self.assertLess(len(shown), 300)

    def test_only_the_last_passed_subtests_precede_the_cause(self) -> None:
        shown = excerpt("name\n" + "".join(f"  ✓ {number}\n" for number in range(50)) + "the cause\n")
        self.assertEqual(shown, ["name", "  ✓ 48", "  ✓ 49", "the cause"])

    def test_a_scenario_is_repeated_with_its_seed(self) -> None:
        self.assertEqual(repeat_commands("scenario a", "a\n  3 rounds, seed 17\n"),
                         ["BLIXARD_ROUNDS=3 BLIXARD_SEED=17 tests/all --scenarios a"])
        self.assertEqual(repeat_commands("scenario a", "a\n"), ["tests/all --scenarios a"])

    def test_failed_and_unfinished_rust_tests_are_repeated(self) -> None:
        slow = "has been running for over 60 seconds"
        output = f"test a {slow}\ntest b {slow}\ntest a ... ok\ntest c ... FAILED\ntest d ... "
        self.assertEqual(repeat_commands("Rust tests of x", output), [f"tests/all --rust {test}" for test in "bcd"])
        self.assertEqual(repeat_commands("Rust tests of x", ""), ["tests/all --check 'Rust tests of x'"])
