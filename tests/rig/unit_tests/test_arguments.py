"""Tests the arguments of `--hosts-of`. Does not require root."""

import os
import unittest
from pathlib import Path

from suite.arguments import hosts_of

SCENARIOS = ["one", "two"]
SCRIPT = Path(__file__).absolute()


class HostsOf(unittest.TestCase):
    def test_a_relative_path_becomes_absolute(self) -> None:
        scenario, script = hosts_of(["two", os.path.relpath(SCRIPT)], SCENARIOS)
        self.assertEqual(scenario, "two")
        self.assertTrue(script.is_absolute() and script.samefile(SCRIPT))

    def test_exactly_two_arguments_are_required(self) -> None:
        for arguments in ([], ["one"], ["one", str(SCRIPT), "extra"]):
            with self.subTest(arguments), self.assertRaisesRegex(SystemExit, "usage: .* SCENARIO FILE.py"):
                hosts_of(arguments, SCENARIOS)

    def test_an_unknown_scenario_lists_the_known_ones(self) -> None:
        with self.assertRaisesRegex(SystemExit, r"unknown scenario three; .*\s+one\s+two"):
            hosts_of(["three", str(SCRIPT)], SCENARIOS)

    def test_a_missing_script_is_rejected(self) -> None:
        with self.assertRaisesRegex(SystemExit, "missing.py: no such file"):
            hosts_of(["one", str(SCRIPT.with_name("missing.py"))], SCENARIOS)

    def test_a_directory_is_rejected(self) -> None:
        with self.assertRaisesRegex(SystemExit, "not a regular file"):
            hosts_of(["one", str(SCRIPT.parent)], SCENARIOS)
