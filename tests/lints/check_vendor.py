"""Checks that the web UI's vendor folder has unmodified files of the packages in its lock file, with their licences.

Usage: check_vendor.py NODE_MODULES [--write], where `npm ci` has installed NODE_MODULES. --write updates the files.
"""

import json
import shutil
import sys
from pathlib import Path

UI = Path(__file__).resolve().parents[2] / "agent/daemon/ui"
VENDOR = UI / "vendor"


def main() -> None:
    installed = Path(sys.argv[1])
    packages = json.loads((UI / "package.json").read_text())["dependencies"]
    faults = [f"{name} has no LICENSE" for name in packages if not any((VENDOR / name).glob("LICENSE*"))]
    for path, entry in json.loads((UI / "package-lock.json").read_text())["packages"].items():
        if path and ("resolved" in entry or "integrity" not in entry):
            faults.append(f"{path} must have an integrity hash and no registry URL in package-lock.json")
    for file in sorted(path for path in VENDOR.rglob("*") if path.is_file()):
        name = file.relative_to(VENDOR)
        original = installed / name
        if not original.is_file():
            faults.append(f"{name} is in no package")
        elif "--write" in sys.argv:
            shutil.copyfile(original, file)
        elif file.read_bytes() != original.read_bytes():
            faults.append(f"{name} differs from its package")
    if faults:
        sys.exit("\n".join([*faults, f"hint: after changing a version, run: python3 {sys.argv[0]} {installed} --write"]))


if __name__ == "__main__":
    main()
