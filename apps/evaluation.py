"""Evaluates and builds the flake in several processes, because Nix keeps each guest in memory until it exits."""

import hashlib
import json
import os
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from facts import Table
from remote import Failure, Host, nix, try_nix

# With ordinary guests and hosts, these keep all processes together below 3 GB.
MAX_PROCESSES = 3
HOSTS_PER_PROCESS = 3
UNBUILT = Failure("cannot build the flake; no host was changed", "fix the error above")


class Flake:
    """The flake in the current directory, as it was when this object was created."""

    def __init__(self, hosts: list[Host]) -> None:
        self._first = next((host for host in hosts if not host.is_witness), hosts[0]).name
        metadata = read_metadata()
        self._locked = metadata.get("locked", {})
        self.revision = short_revision(metadata)

        # Outside Git, any file is part of the flake, even a log of this command. In Git, a copy would lack the revision.
        self._reference = "."
        if self._locked.get("type") == "path" and "path" in metadata:
            self._reference = f"path:{metadata['path']}?lastModified={metadata['lastModified']}"

    def evaluate_vms(self, names: list[str]) -> Table | None:
        """Returns the result of `parts` in evaluation.nix, which is None for a flake without lib.mkManifest."""
        evaluated = self._evaluate_each(names)
        self._require_unchanged()
        return evaluated

    def evaluate_systems(self, hosts: list[Host]) -> dict[str, str] | None:
        """Returns the derivation of each host's system, or None if the flake cannot be evaluated in parts."""
        host_names = [host.name for host in hosts]
        vm_names = json.loads(try_nix(*self._command("names", hostNames=host_names)) or "null")
        if vm_names is None:
            return None

        parts = (self._evaluate_each(vm_names) or {}).get("parts", {})
        derivations: dict[str, str] = {}
        with tempfile.TemporaryDirectory(prefix="blixard-", dir="/tmp") as directory:
            # The parts can exceed the limit of an argument, and a pure evaluation reads a file only by its hash.
            path = Path(directory, "blixard-parts.json")
            path.write_text(json.dumps(parts))
            file = {"url": path.as_uri(), "sha256": hashlib.sha256(path.read_bytes()).hexdigest()}
            for start in range(0, len(host_names), HOSTS_PER_PROCESS):
                batch = host_names[start:start + HOSTS_PER_PROCESS]
                derivations |= json.loads(nix(UNBUILT, *self._command("systems", hostNames=batch, file=file)))

        self._require_unchanged()
        return derivations

    def _evaluate_each(self, names: list[str]) -> Table | None:
        commands = [self._command("parts", name=name) for name in names]
        pool = ThreadPoolExecutor(min(MAX_PROCESSES, os.cpu_count() or 1))
        try:
            results = list(pool.map(lambda command: json.loads(nix(UNBUILT, *command)), commands))
        finally:
            pool.shutdown(cancel_futures=True)

        if not results or None in results:
            return None
        merged: Table = results[0] | {"parts": {name: part for each in results for name, part in each["parts"].items()}}
        return merged

    def _command(self, step: str, **arguments: object) -> list[str]:
        """Returns the arguments with which Nix runs a step of evaluation.nix."""
        steps = Path(__file__).with_name("evaluation.nix").read_text()
        function = f"hosts: (({steps}) {{ inherit hosts; first = {to_nix(self._first)}; }}).{step} {to_nix(arguments)}"
        options = ["--json", "--no-eval-cache", "--no-warn-dirty"]
        return ["eval", f"{self._reference}#nixosConfigurations", *options, "--apply", function]

    def _require_unchanged(self) -> None:
        if self._reference == "." and read_metadata().get("locked", {}) != self._locked:
            raise Failure("the flake has changed during its evaluation; no host was changed", "deploy again")


def read_metadata() -> Table:
    """Returns nothing for a faulty flake, whose evaluation then reports the fault."""
    metadata: Table = json.loads(try_nix("flake", "metadata", "--json") or "{}")
    return metadata


def short_revision(metadata: Table) -> str | None:
    commit, separator, suffix = (metadata.get("revision") or metadata.get("dirtyRevision") or "").partition("-")
    return f"{commit[:10]}{separator}{suffix}" or None


def to_nix(value: object) -> str:
    literal = json.dumps(json.dumps(value)).replace("$", r"\$")
    return f"(builtins.fromJSON {literal})"


def build_systems(flake: Flake, hosts: list[Host]) -> dict[Host, str]:
    """Returns the store path of each host's new system."""
    derivations = flake.evaluate_systems(hosts)
    if derivations is None:
        (built,) = json.loads(nix(UNBUILT, "build", ".#hosts", "--json", "--no-link"))
        return {host: str(Path(built["outputs"]["out"], host.name).readlink()) for host in hosts}

    built = json.loads(nix(UNBUILT, "build", *(f"{path}^out" for path in derivations.values()), "--json", "--no-link"))
    outputs = {each["drvPath"]: each["outputs"]["out"] for each in built}
    return {host: outputs[derivations[host.name]] for host in hosts}


def build_parts(parts: Table) -> list[str]:
    """Builds the runners of these parts, and checks their images. Returns the runners that are now in the store."""
    needed = [[part["entry"], part["imageChecks"]] for part in parts.values()]
    if outputs := sorted(set(outputs_in(needed))):
        nix(UNBUILT, "build", *outputs, "--no-link")
    # A runner without a context is only a name, which hosts get from a substituter.
    return [runner["@text"] for part in parts.values() for runner in part["entry"]["runners"] if isinstance(runner, dict)]


def outputs_in(value: object) -> Iterator[str]:
    """Yields the outputs of derivations on which the encoded strings in a value depend."""
    if isinstance(value, dict) and "@context" in value:
        for path, context in value["@context"].items():
            yield from (f"{path}^{output}" for output in context.get("outputs", []))
    elif isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from outputs_in(item)


def without_contexts(value: Any) -> Any:  # noqa: ANN401 (any JSON)
    """Returns a value that evaluation.nix has encoded, as `builtins.toJSON` would write it."""
    if isinstance(value, list):
        return [without_contexts(item) for item in value]
    if isinstance(value, dict):
        return value["@text"] if "@context" in value else {key: without_contexts(item) for key, item in value.items()}
    return value
