"""Runs `nix flake check --no-build` and `nix flake show` in pure mode on a fresh store, and limits their memory.

    NIX_PATH=nixpkgs=DIR:microvm=DIR python3 tests/packaging/check_flake.py
"""

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import check_install

# Nix keeps this memory while it builds, and the NixOS tests need the other half of a 16 GB laptop.
LIMIT_GB = 8


def passes(command: str, options: str, flake: Path) -> bool:
    """Runs a command of Nix in a flake, and prints its time and peak memory. A warning of the evaluation fails it."""
    started = time.monotonic()
    process = subprocess.Popen(f"exec {command} {options}", shell=True, cwd=flake, text=True,
                               stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    assert process.stderr
    messages = process.stderr.read()
    _, status, usage = os.wait4(process.pid, 0)
    peak_gb = usage.ru_maxrss * 1024 / 1e9
    print(f"{flake.name}: {command}: {time.monotonic() - started:.0f} s, {peak_gb:.1f} GB", flush=True)

    if status or "evaluation warning" in messages:
        print(messages, file=sys.stderr)
        return False
    if peak_gb > LIMIT_GB:
        print(f"error: the limit is {LIMIT_GB} GB\nhint: remove the last of `checked` in tests/lib/default.nix",
              file=sys.stderr)
        return False
    return True


def main(scratch: Path) -> int:
    nixpkgs, microvm = check_install.find_sources() or sys.exit(__doc__)
    check_install.isolate(scratch)
    clone = scratch / "blixard"
    template = scratch / "template"
    check_install.commit_work_tree(clone)
    own_inputs = f"--override-input nixpkgs 'path:{nixpkgs}' --override-input microvm 'path:{microvm}'"
    results = [passes(command, own_inputs, clone) for command in ("nix flake check --no-build", "nix flake show")]

    check_install.use_template(clone, template, query="")
    results.append(passes("nix flake check --no-build", check_install.override_inputs(nixpkgs, microvm), template))
    return 0 if all(results) else 1


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        sys.exit(main(Path(temporary).resolve()))
