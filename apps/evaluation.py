"""Evaluates and builds the flake in several processes, because Nix keeps each guest in memory until it exits."""

import hashlib
import json
import os
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from checkout import Checkout
from gc_roots import GcRoots
from manifest_json import EncodedPart, EvaluatedVms
from nix_json import FlakeMetadata
from remote import SOURCES, Failure, Host, try_nix

# With ordinary guests and hosts, these keep all processes together below 3 GB.
MAX_PROCESSES = 3
HOSTS_PER_PROCESS = 3
# With `.#hosts`, Nix would look among the packages for the workstation's own platform.
HOSTS_PACKAGE = ".#packages.x86_64-linux.hosts"


class Flake:
    """The flake in the current directory, as it was when this object was created."""

    def __init__(self, hosts: list[Host]) -> None:
        self._first = next((host for host in hosts if not host.is_witness), hosts[0]).name
        self.roots = GcRoots()
        metadata = read_metadata()
        self._version = version_of(metadata)
        self.checkout = Checkout(metadata)

        # Outside Git, any file is part of the flake, even a log of this command. In Git, a copy would lack the revision.
        self._reference = self._copy_to_store(metadata) if metadata.get("locked", {}).get("type") == "path" else "."

    def evaluate_vms(self, names: list[str]) -> EvaluatedVms[EncodedPart] | None:
        """Returns the result of `parts` in evaluation.nix, which is None for a flake without lib.mkManifest."""
        evaluated = self._evaluate_each(names)
        self._require_unchanged()
        return evaluated

    def evaluate_systems(self, hosts: list[Host]) -> dict[str, str] | None:
        """Returns the derivation of each host's system, or None if the flake cannot be evaluated in parts."""
        host_names = [host.name for host in hosts]
        function = self._function("names", hostNames=host_names)
        # If this fails, the build of the whole flake reports the fault.
        vm_names = json.loads(try_nix("eval", *self._hosts_arguments(), "--json", "--apply", function) or "null")
        if vm_names is None:
            return None

        evaluated = self._evaluate_each(vm_names)
        parts = evaluated["parts"] if evaluated else {}
        derivations: dict[str, str] = {}
        with tempfile.TemporaryDirectory(prefix="blixard-", dir="/tmp") as directory:
            # The parts can exceed the limit of an argument, and a pure evaluation reads a file only by its hash.
            path = Path(directory, "blixard-parts.json")
            path.write_text(json.dumps(parts))
            file = {"url": path.as_uri(), "sha256": hashlib.sha256(path.read_bytes()).hexdigest()}
            for start in range(0, len(host_names), HOSTS_PER_PROCESS):
                batch = host_names[start:start + HOSTS_PER_PROCESS]
                derivations |= self._evaluate("systems", hostNames=batch, file=file)

        self._require_unchanged()
        return derivations

    def _copy_to_store(self, metadata: FlakeMetadata) -> str:
        """Returns the reference of a copy. The `path` in the metadata is optional, and need not be in the store."""
        function = 'directory: builtins.path { path = /. + directory; name = "source"; }'
        path = self.roots.evaluate(function, "--impure", "--expr", to_nix(metadata["locked"]["path"]))
        return f"path:{path}?lastModified={metadata['lastModified']}" if "lastModified" in metadata else f"path:{path}"

    def _evaluate_each(self, names: list[str]) -> EvaluatedVms[EncodedPart] | None:
        pool = ThreadPoolExecutor(min(MAX_PROCESSES, os.cpu_count() or 1))
        try:
            results = list(pool.map(self._evaluate_part, names))
        finally:
            pool.shutdown(cancel_futures=True)

        evaluated = [result for result in results if result is not None]
        if not evaluated or len(evaluated) < len(results):
            return None
        return evaluated[0] | {"parts": {name: part for each in evaluated for name, part in each["parts"].items()}}

    def _evaluate_part(self, name: str) -> EvaluatedVms[EncodedPart] | None:
        evaluated: EvaluatedVms[EncodedPart] | None = self._evaluate("parts", name=name)
        return evaluated

    def _evaluate(self, step: str, **arguments: object) -> Any:  # noqa: ANN401 (any JSON)
        return self.roots.evaluate(self._function(step, **arguments), *self._hosts_arguments())

    def _function(self, step: str, **arguments: object) -> str:
        """Returns a step of evaluation.nix, as a function of the flake's nixosConfigurations."""
        steps = SOURCES["evaluation.nix"]
        return f"hosts: (({steps}) {{ inherit hosts; first = {to_nix(self._first)}; }}).{step} {to_nix(arguments)}"

    def _hosts_arguments(self) -> list[str]:
        return [f"{self._reference}#nixosConfigurations", "--no-eval-cache", "--no-warn-dirty"]

    def _require_unchanged(self) -> None:
        if self._reference == "." and version_of(read_metadata()) != self._version:
            raise Failure("the flake has changed during its evaluation; no host was changed", "deploy again")


def read_metadata() -> FlakeMetadata:
    """Returns nothing for a faulty flake, whose evaluation then reports the fault."""
    metadata: FlakeMetadata = json.loads(try_nix("flake", "metadata", "--json") or "{}")
    return metadata


def version_of(metadata: FlakeMetadata) -> tuple[object, object]:
    """Returns the fields that change with the flake's files. With lazy trees, `locked` ignores uncommitted edits."""
    return metadata.get("locked"), metadata.get("fingerprint")


def to_nix(value: object) -> str:
    literal = json.dumps(json.dumps(value)).replace("$", r"\$")
    return f"(builtins.fromJSON {literal})"


def build_systems(flake: Flake, hosts: list[Host]) -> dict[Host, str]:
    """Returns the store path of each host's new system."""
    derivations = flake.evaluate_systems(hosts)
    if derivations is None:
        (package,) = flake.roots.build(HOSTS_PACKAGE)
        return {host: str(Path(package["outputs"]["out"], host.name).readlink()) for host in hosts}

    built = flake.roots.build(*(f"{path}^out" for path in derivations.values()))
    outputs = {each["drvPath"]: each["outputs"]["out"] for each in built}
    return {host: outputs[derivations[host.name]] for host in hosts}


def build_parts(flake: Flake, parts: dict[str, EncodedPart]) -> list[str]:
    """Builds the runners of these parts, and checks their images. Returns the runners that are now in the store."""
    needed = [[part["entry"], part["imageChecks"]] for part in parts.values()]
    if outputs := sorted(set(outputs_in(needed))):
        flake.roots.build(*outputs)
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
