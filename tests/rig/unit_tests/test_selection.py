"""Tests what the arguments of tests/all select."""

import contextlib
import io
import re
import unittest

from suite.catalog import SCENARIOS
from suite.selection import QUICK, QUICK_SCENARIOS, Suite, select

SUITE = Suite()


def selected(arguments: str = "") -> list[str]:
    return select(SUITE, arguments.split())


class Selection(unittest.TestCase):
    def test_everything_is_in_exactly_one_shard(self) -> None:
        for count in (1, 2, 3, 7):
            shards = [selected(f"--shard {number}/{count}") for number in range(1, count + 1)]
            self.assertCountEqual([name for shard in shards for name in shard], selected())
            self.assertLess(max(map(len, shards)) - min(map(len, shards)), 6)

    def test_the_quick_tests_and_the_rest_of_a_shard_leave_nothing_out(self) -> None:
        for number in (1, 2, 3):
            rest = selected(f"--without-quick --shard {number}/3")
            self.assertEqual(rest, [name for name in selected(f"--shard {number}/3") if name not in QUICK])
        self.assertCountEqual(selected("--quick"), QUICK)

    def test_an_area_is_a_folder_or_a_group(self) -> None:
        folders = [path.name for path in (SCENARIOS / "tasks").iterdir()]
        self.assertCountEqual(selected("tasks rules"), ["rules", *folders])

    def test_only_the_scenarios_that_upgrade_wait_for_the_next_level(self) -> None:
        lines = SUITE.describe(selected("--scenarios a_rolling_upgrade_stops_no_vm three_hosts_agree"))
        self.assertEqual(lines, ["next-level", "scenario a_rolling_upgrade_stops_no_vm next-level",
                                 "scenario three_hosts_agree"])
        shards = [SUITE.describe(selected(f"--shard {number}/3")) for number in (1, 2, 3)]
        self.assertEqual(sum("next-level" in shard for shard in shards), 1)

    def test_invalid_arguments_are_refused_by_name(self) -> None:
        causes = {"--shard 0/3": "K/N", "--shard 4/3": "K/N", "--shard 2": "K/N", "kvm": "unknown area kvm",
                  "--scenarios none": "unknown scenario none", "rules --without-quick": "select no test"}
        for arguments, cause in causes.items():
            with contextlib.redirect_stderr(io.StringIO()) as said, self.assertRaises(SystemExit):
                selected(arguments)
            self.assertIn(cause, said.getvalue())


class Quick(unittest.TestCase):
    def test_each_guarantee_has_a_scenario(self) -> None:
        architecture = (SCENARIOS.parent.parent / "ARCHITECTURE.md").read_text()
        guarantees = re.findall(r"^\d+\. \*\*(.+?)\.\*\*", architecture, re.MULTILINE)
        self.assertEqual([guarantee for guarantee, names in QUICK_SCENARIOS.items() if names], guarantees)

    def test_its_scenarios_need_only_the_agent_and_are_not_randomised(self) -> None:
        lines = SUITE.describe(selected("--quick"))
        self.assertCountEqual([line.removeprefix("scenario ") for line in lines], QUICK)
        self.assertEqual([name for name in QUICK if "from seeds import" in SUITE.scripts.get(name, "")], [])
