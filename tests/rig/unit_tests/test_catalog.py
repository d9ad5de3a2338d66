"""Tests how scenarios are found. Does not require root."""

import tempfile
import unittest
from pathlib import Path

from suite.catalog import SCENARIOS, scenario_directories


class Catalog(unittest.TestCase):
    def tree(self, *scenarios: str) -> Path:
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for scenario in scenarios:
            (root / scenario).mkdir(parents=True)
            (root / scenario / "scenario.py").touch()
        return root

    def test_a_scenario_is_found_by_its_name(self) -> None:
        root = self.tree("guest/one", "storage/two")
        self.assertEqual(scenario_directories(root), {"one": root / "guest/one", "two": root / "storage/two"})

    def test_a_duplicate_name_is_an_error(self) -> None:
        with self.assertRaisesRegex(SystemExit, "duplicate scenario one in the areas guest and storage"):
            scenario_directories(self.tree("guest/one", "storage/one"))

    def test_no_scenario_is_outside_an_area(self) -> None:
        """The rig would silently skip such a scenario."""
        found = {script.parent for script in SCENARIOS.parent.rglob("scenario.py")}
        self.assertEqual(found, set(scenario_directories().values()))
