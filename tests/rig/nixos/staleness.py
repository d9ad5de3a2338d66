"""Checksums that detect stale files in tests/rendered without nixpkgs.

The file of a scenario has a checksum of its content and of the Nix files that describe its hosts. The inputs and outputs
that all scenarios share have one line each in tests/rendered/shared.sha256. A change touches only its own checksum.
"""

import hashlib
import json
import re
from pathlib import Path

from rendered_files import Table

SHARED = "shared.sha256"
SHARED_INPUTS = [
    "flake.lock",
    "hosts/defaults.nix",
    "hosts/generations.nix",
    "hosts/web.nix",
    "modules/**/*.nix",
    "modules/image/*.sh",
    "tests/lib/alone.nix",
    "tests/lib/cluster.nix",
    "tests/lib/declare.nix",
    "tests/lib/emulated.nix",
    "tests/lib/guest.nix",
    "tests/lib/host.nix",
    "tests/lib/image-vms.nix",
    "tests/lib/on-nixos.json",
    "tests/lib/options.nix",
    "tests/lib/rendered.nix",
    "tests/lib/root-volume.nix",
    "tests/lib/scenarios.nix",
    "tests/lib/scripts.nix",
    "tests/lib/template.nix",
    "tests/lib/workloads.nix",
    "tests/render",
    "tests/rig/programs.py",
    "tests/rig/rendered_files.py",
]
RELATIVE_PATH = re.compile(r"(?<![\w./-])\.\.?/[\w./-]+")


def nodes_files(root: Path) -> dict[str, Path]:
    """Returns the nodes.nix of everything that is rendered, by name."""
    return {path.parent.name: path for pattern in ("*", "scenarios/*/*") for path in root.glob(f"tests/{pattern}/nodes.nix")}


def scenario_checksum(root: Path, nodes: Path, packed: Table) -> str:
    """Returns the checksum of a scenario's rendered hosts and of their inputs."""
    inputs = {str(path.relative_to(root)): _sha256(path.read_bytes()) for path in _inputs(root, nodes)}
    content = {key: value for key, value in packed.items() if key != "sha256"}
    return _sha256(json.dumps([inputs, content], sort_keys=True).encode())


def shared_checksums(root: Path, rendered: Path, options: Path) -> str:
    """Returns the text of shared.sha256, in the format of sha256sum. The outputs can be outside the repository."""
    files = {str(path.relative_to(root)): path for pattern in SHARED_INPUTS for path in root.glob(pattern)}
    for path in rendered.rglob("*"):
        name = path.relative_to(rendered)
        if path.is_file() and name != Path(SHARED) and name.parts[0] != "scenarios":
            files[f"tests/rendered/{name}"] = path
    files["docs/reference/options.md"] = options
    return "".join(f"{_sha256(path.read_bytes())}  {name}\n" for name, path in sorted(files.items()) if path.is_file())


def changed(root: Path) -> list[str]:
    """Returns the shared files and the scenarios that were changed, added or removed after the last render."""
    rendered = root / "tests/rendered"
    recorded = (rendered / SHARED).read_text() if (rendered / SHARED).is_file() else ""
    current = shared_checksums(root, rendered, root / "docs/reference/options.md")
    found = sorted({line.split("  ", 1)[-1] for line in set(recorded.splitlines()) ^ set(current.splitlines())})
    nodes, outputs = nodes_files(root), {path.stem: path for path in rendered.glob("scenarios/*")}
    for name in sorted(nodes.keys() | outputs.keys()):
        if name not in nodes or name not in outputs or not _is_current(root, nodes[name], outputs[name]):
            found.append(f"scenario {name}")
    return found


def _is_current(root: Path, nodes: Path, output: Path) -> bool:
    try:
        packed = json.loads(output.read_text())
    except json.JSONDecodeError:  # such as conflict markers
        return False
    return bool(packed.get("sha256") == scenario_checksum(root, nodes, packed))


def _inputs(root: Path, nodes: Path) -> set[Path]:
    """Returns nodes.nix and the files that it refers to, transitively. modules/ is a shared input and is left out."""
    found, pending = set[Path](), [nodes]
    while pending:
        path = pending.pop().resolve()
        if path.is_dir():
            path /= "default.nix"
        if path in found or not path.is_file() or not path.is_relative_to(root) or path.is_relative_to(root / "modules"):
            continue
        found.add(path)
        if path.suffix == ".nix":
            pending += [path.parent / reference for reference in RELATIVE_PATH.findall(path.read_text())]
    return found


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
