"""Validates the arguments of `--hosts-of` before any host is built."""

from collections.abc import Sequence
from pathlib import Path

USAGE = "usage: python3 tests/rig --hosts-of SCENARIO FILE.py"


def hosts_of(arguments: Sequence[str], scenarios: Sequence[str]) -> tuple[str, Path]:
    """Returns the scenario and the absolute path of the script. Exits with an error message if either is invalid."""
    if len(arguments) != 2:
        raise SystemExit(f"rig: --hosts-of requires a scenario and a script\n{USAGE}")
    scenario, file = arguments
    if scenario not in scenarios:
        raise SystemExit(f"rig: unknown scenario {scenario}; the scenarios are:\n  " + "\n  ".join(scenarios))
    script = Path(file).absolute()
    if not script.is_file():
        raise SystemExit(f"rig: cannot run {file}: {'not a regular file' if script.exists() else 'no such file'}")
    if script.resolve().is_relative_to("/run"):
        raise SystemExit(f"rig: cannot run {file}: the rig mounts its own /run\nhint: move the script to another directory")
    return scenario, script
