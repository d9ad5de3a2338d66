"""Finds the scenarios in tests/scenarios/AREA/NAME. A scenario is identified by its name alone."""

import json
from pathlib import Path

SCENARIOS = Path(__file__).resolve().parents[2] / "scenarios"


def scenario_directories(root: Path = SCENARIOS) -> dict[str, Path]:
    """Returns the directory of each scenario, by name. Exits with an error message if two areas use the same name."""
    found: dict[str, Path] = {}
    for script in sorted(root.glob("*/*/scenario.py")):
        directory = script.parent
        if directory.name in found:
            areas = f"{found[directory.name].parent.name} and {directory.parent.name}"
            raise SystemExit(f"rig: duplicate scenario {directory.name} in the areas {areas}\nhint: rename one of them")
        found[directory.name] = directory
    return found


def kvm_scenarios() -> list[str]:
    """Returns the scenarios whose hosts are virtual machines."""
    return [name for name, directory in scenario_directories().items() if directory.parent.name == "kvm"]


def on_request() -> list[str]:
    """Returns the scenarios of tests/kvm: those with KVM, and the longer ones with a Debian guest."""
    return [name for name, directory in scenario_directories().items() if directory.parent.name in ("kvm", "images")]


def on_nixos() -> list[str]:
    """Returns the scenarios that are also NixOS tests."""
    return list(json.loads((SCENARIOS.parent / "lib/on-nixos.json").read_text()))
