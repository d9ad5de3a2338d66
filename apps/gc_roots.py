"""Evaluates and builds with GC roots, so that a garbage collection on the workstation deletes no result."""

import json
import shutil
import subprocess
import tempfile
import weakref
from pathlib import Path
from typing import Any

from nix_json import BuildResult
from remote import NIX_FEATURES, SOURCES, Failure, nix

UNBUILT = Failure("cannot build the flake; no host was changed", "fix the error above")


class GcRoots:
    """The results of its methods stay in the store for as long as this object exists."""

    def __init__(self) -> None:
        self._directory = tempfile.mkdtemp(prefix="blixard-")
        weakref.finalize(self, shutil.rmtree, self._directory)

    def evaluate(self, function: str, *arguments: str) -> Any:  # noqa: ANN401 (any JSON)
        """Returns the result of a Nix function, whose input the arguments of `nix eval` select."""
        applied = f"input: ({SOURCES['gc_roots.nix']}) (({function}) input)"
        command = ["nix", "eval", *arguments, "--raw", "--apply", applied, *NIX_FEATURES]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout
            # Nix blocks on the rest of its output, and protects the path until then.
            if root := process.stdout.readline().strip():
                self._add(root)
            output = process.stdout.read()

        if process.returncode:
            raise UNBUILT
        return json.loads(output)

    def build(self, *installables: str) -> list[BuildResult]:
        """Returns the output of `nix build --json`."""
        return list(json.loads(nix(UNBUILT, "build", *installables, "--json", "--out-link", self._new_link())))

    def _add(self, path: str) -> None:
        command = ["nix-store", "--realise", path, "--add-root", self._new_link()]
        if subprocess.run(command, stdout=subprocess.DEVNULL, check=False).returncode:
            raise Failure("cannot add a GC root on this machine; no host was changed", "fix the error above")

    def _new_link(self) -> str:
        return str(Path(tempfile.mkdtemp(dir=self._directory), "root"))
