"""Tests of the rules of NixOS's switch, and of the rendered units under them."""

import unittest

import rendered_files
from nixos.switching import Plan, plan

UNIT = "vm@a.service"
TEMPLATE = {"vm@.service": "[Service]\nX-RestartIfChanged=false\n"}
DROP_IN = f"{UNIT}.d/overrides.conf"
KEEP = "[Unit]\nX-StopOnRemoval=false\n"


class SwitchTest(unittest.TestCase):
    def test_an_instance_stops_with_its_last_drop_in_or_its_template(self) -> None:
        self.assertEqual(plan([UNIT], TEMPLATE | {DROP_IN: ""}, TEMPLATE), Plan(stop=[UNIT]))
        self.assertEqual(plan([UNIT], TEMPLATE, {}), Plan(stop=[UNIT]))

    def test_only_the_old_system_can_prevent_that_stop(self) -> None:
        self.assertEqual(plan([UNIT], TEMPLATE | {DROP_IN: KEEP}, TEMPLATE), Plan(skip=[UNIT]))
        self.assertEqual(plan([UNIT], TEMPLATE | {DROP_IN: ""}, {"vm@.service": KEEP}), Plan(stop=[UNIT]))

    def test_a_changed_drop_in_follows_its_template(self) -> None:
        changed = TEMPLATE | {DROP_IN: "[Service]\nNice=1\n"}
        self.assertEqual(plan([UNIT], TEMPLATE | {DROP_IN: ""}, changed), Plan(skip=[UNIT]))

    def test_a_switch_does_not_stop_a_vm_that_is_no_longer_pinned(self) -> None:
        common = {path.name: path.read_text() for path in (rendered_files.DIRECTORY.parent / "units").iterdir()}
        pinned = common | rendered_files.load("a_vm_uses_a_directory_of_its_host")["alpha"].units
        instances = ["blixard-auto@files-0.service", "blixard-vm@files-0.service"]
        self.assertEqual(plan(instances, pinned, common), Plan(skip=instances))
