"""Runs `blixard check-fit` on the manifest and configs that each scenario gets in NixOS VMs. Run it after tests/build."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

TESTS = Path(__file__).resolve().parent.parent
AGENT = TESTS.parent / os.environ.get("CARGO_TARGET_DIR", "target") / "debug/blixard"
sys.path.insert(0, str(TESTS / "rig"))

from rendered_files import DIRECTORY, Table, toml_text  # noqa: E402


def machine(config: Table, file: Path) -> Table:
    """Writes a host's config to the file, and returns the host's entry in the hosts file."""
    file.write_text(toml_text(config))
    resources = config["resources"]
    sizes = {"cpus": resources["cpus"], "memoryMiB": resources["memory_mib"], "diskMiB": resources["disk_mib"]}
    return {"config": str(file), "system": "x86_64-linux"} | sizes


def fits(scenario: str, scratch: Path) -> bool:
    """Prints the result for a scenario, and returns whether its VMs fit."""
    rendered = json.loads((DIRECTORY / f"{scenario}.json").read_text())["nixos"]
    machines = [machine(config, scratch / f"{number}.toml") for number, config in enumerate(rendered["configs"])]
    (scratch / "hosts.json").write_text(json.dumps(machines))
    (scratch / "manifest.json").write_text(json.dumps(rendered["manifest"]))
    print(scenario, end=": ", flush=True)
    return subprocess.call([AGENT, "check-fit", "manifest.json", "hosts.json"], cwd=scratch) == 0


def main() -> int:
    with tempfile.TemporaryDirectory() as scratch:
        results = [fits(scenario, Path(scratch)) for scenario in json.loads((TESTS / "lib/on-nixos.json").read_text())]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
