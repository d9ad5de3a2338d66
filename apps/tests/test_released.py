"""Later versions keep the apps' released flags, and require no new one. With BLIXARD_RELEASE set, new flags are recorded."""

import argparse
import os
import unittest
from pathlib import Path

import deploy
import survey

RELEASED = Path(__file__).resolve().parents[2] / "agent/tests/cli/interfaces/apps.txt"
REQUIRED = "must be given"


def interface(*parsers):
    """Maps each spelling, such as `deploy --boot`, to its facts. `$1` is the first positional argument."""
    found = {}
    for parser in parsers:
        found[parser.prog] = ["command"]
        # argparse has no public list of its arguments.
        arguments = [action for action in parser._actions if action.dest != "help"]
        positional = [action for action in arguments if not action.option_strings]
        for action in arguments:
            for spelling in action.option_strings or [f"${positional.index(action) + 1}"]:
                found[f"{parser.prog} {spelling}"] = facts_of(action)
    return found


def facts_of(action):
    facts = ["flag" if action.nargs == 0 else "value"]
    if isinstance(action, argparse._AppendAction):
        facts.append("repeated")
    if action.default:
        facts.append(f"default {action.default}")
    if action.required:
        facts.append(REQUIRED)
    return facts


def breaking_changes(released, current):
    found = []
    for name, facts in released.items():
        if name not in current:
            found.append(f"{name} was released, but has been removed")
        elif lost := [fact for fact in facts if fact != REQUIRED and fact not in current[name]]:
            found.append(f"{name} was released as {', '.join(lost)}, but is now {', '.join(current[name])}")
    for name, facts in current.items():
        is_app_released = name.split()[0] in released
        if is_app_released and REQUIRED in facts and REQUIRED not in released.get(name, []):
            found.append(f"{name} {REQUIRED}, which is a new requirement")
    return found


class Flags(unittest.TestCase):
    def test_released_command_lines_are_still_valid(self):
        lines = [line.split(": ") for line in RELEASED.read_text().splitlines()]
        released = {name: facts.split(", ") for name, facts in lines}
        current = interface(deploy.argument_parser(), survey.argument_parser())
        self.assertEqual(breaking_changes(released, current), [])
        if "BLIXARD_RELEASE" in os.environ:
            RELEASED.write_text("".join(f"{name}: {', '.join(facts)}\n" for name, facts in sorted(current.items())))

    def test_only_compatible_additions_are_accepted(self):
        def app(arguments):
            parser = argparse.ArgumentParser(prog="app")
            for name, options in arguments.items():
                parser.add_argument(name, **options)
            return interface(parser)

        skip = {"--skip": {"action": "append"}}
        for arguments, count in [
            (skip | {"--new": {}, "host": {"nargs": "?"}}, 0),
            ({}, 1),
            ({"--skip": {}}, 1),
            ({"--skip": {"action": "append", "required": True}}, 1),
            (skip | {"--new": {"required": True}}, 1),
            (skip | {"host": {}}, 1),
        ]:
            with self.subTest(arguments):
                self.assertEqual(len(breaking_changes(app(skip), app(arguments))), count)
