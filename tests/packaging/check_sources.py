"""Checks that the Nix package's source has exactly the files that the compiler read for the agent.

Run it after tests/build.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")


def packaged() -> set[Path]:
    """Returns the files of the package's source."""
    command = ["nix-instantiate", "--eval", "--strict", "--json", "--store", "dummy://"]
    listed = subprocess.check_output([*command, "--expr", "map toString (import ./agent/sources.nix)"], cwd=ROOT)
    return set(map(Path, json.loads(listed)))


def compiled() -> set[Path]:
    """Returns the files in cargo's dependency list for the agent: modules, included files and inputs of build scripts."""
    rule = (TARGET / "debug/blixard.d").read_text().partition(": ")[2]
    paths = {(ROOT / word.replace("\\ ", " ")).resolve() for word in re.findall(r"(?:\\ |\S)+", rule)}
    # The list omits crates that only crates from the registry depend on.
    paths |= set(ROOT.glob("agent/vendor/**/*.rs"))
    return {path for path in paths if path.name != "clippy.toml" and not path.is_relative_to(TARGET.resolve())}


def cargo_errors(files: set[Path]) -> list[str]:
    """Returns the error, if cargo cannot load the workspace and resolve its dependencies from only these files."""
    with tempfile.TemporaryDirectory() as source:
        for file in files:
            copy = source / file.relative_to(ROOT)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
        Path(source).chmod(0o755)  # Under sudo, run_cargo runs as the calling user.
        # Like a build, and unlike `cargo tree`, this reports benches and examples that are missing.
        script = 'here=$0; . "$here/needs.sh"; run_cargo fetch --locked --target x86_64-unknown-linux-gnu'
        done = subprocess.run(["sh", "-c", script, ROOT / "tests"], cwd=source, capture_output=True, text=True, check=False)
    return [done.stderr] if done.returncode else []


def main() -> None:
    given = packaged()
    needed = compiled()
    unused = {path for path in given - needed if path.stem != "Cargo"}
    faults = [f"the build reads {path}, which the package's source lacks" for path in sorted(needed - given)]
    faults += [f"the build does not read {path}, but editing it rebuilds the package" for path in sorted(unused)]
    faults += cargo_errors(given)
    if faults:
        sys.exit("\n".join([*faults, "hint: see agent/sources.nix"]))


if __name__ == "__main__":
    main()
