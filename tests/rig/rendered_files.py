"""The format of tests/rendered/scenarios/NAME.json, which tests/render writes and the rig reads.

    sha256   the checksum that tests/rig/nixos/staleness.py verifies
    common   what is equal on all hosts
    hosts    for each host, what differs

A host has a `config` (the tables of config.toml), a `manifest`, and the `units` that it has besides or instead of those
in tests/rendered/units, each as a list of lines. It may have `udev` rules. `config` and `units` are split key by key.
A manifest is never split.
"""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

DIRECTORY = Path(__file__).resolve().parent.parent / "rendered/scenarios"

Table = dict[str, Any]


@dataclass(frozen=True)
class HostFiles:
    """The text of one host's files, by relative path."""

    etc: dict[str, str]  # in /etc/blixard
    units: dict[str, str]  # in /etc/systemd/system
    udev_rules: str


def names() -> list[str]:
    """Returns the names of all rendered scenarios."""
    return sorted(path.stem for path in DIRECTORY.glob("*.json"))


def load(scenario: str) -> dict[str, HostFiles]:
    """Returns the files of each host of a scenario, in the order of the host names."""
    path = DIRECTORY / f"{scenario}.json"
    if not path.is_file():
        raise SystemExit(f"rig: the scenario {scenario} is not rendered: {path} is missing\nhint: run tests/render")
    return {name: _files(host) for name, host in unpack(json.loads(path.read_text())).items()}


def pack(hosts: dict[str, Table]) -> Table:
    """Moves what is equal on all hosts to `common`."""
    common = _intersection(list(hosts.values()))
    if any(host["manifest"] != common.get("manifest") for host in hosts.values()):
        common.pop("manifest", None)
    return {"common": common, "hosts": {name: _difference(host, common) for name, host in hosts.items()}}


def unpack(packed: Table) -> dict[str, Table]:
    """The inverse of `pack`."""
    return {name: _merge(packed["common"], host) for name, host in sorted(packed["hosts"].items())}


def json_text(value: object) -> str:
    """Returns JSON with sorted keys and one value per line."""
    return json.dumps(value, indent=2, sort_keys=True) + "\n"


def toml_text(table: Table, path: tuple[str, ...] = ()) -> str:
    """Returns TOML. Keys must be bare, and values must be tables, strings, numbers, booleans or lists of scalars."""
    lines = [f"{key} = {json.dumps(value)}" for key, value in sorted(table.items()) if not isinstance(value, dict)]
    if path and (lines or not table):
        lines.insert(0, f"[{'.'.join(path)}]")
    text = "".join(line + "\n" for line in lines)
    for key, value in sorted(table.items()):
        if isinstance(value, dict):
            text += ("\n" if text else "") + toml_text(value, (*path, key))
    return text


def _files(host: Table) -> HostFiles:
    return HostFiles(
        etc={"config.toml": toml_text(host["config"]), "manifest.json": json_text(host["manifest"])},
        units={name: "".join(line + "\n" for line in lines) for name, lines in host["units"].items()},
        udev_rules="".join(line + "\n" for line in host.get("udev", [])),
    )


def _intersection(tables: list[Table]) -> Table:
    common: Table = {}
    for key in tables[0]:
        if all(key in table for table in tables):
            values = [table[key] for table in tables]
            if all(isinstance(value, dict) for value in values):
                common[key] = _intersection(values)
            elif all(value == values[0] for value in values):
                common[key] = values[0]
    return common


def _difference(table: Table, common: Table) -> Table:
    return {
        key: _difference(value, common[key]) if key in common else value
        for key, value in table.items()
        if key not in common or value != common[key]
    }


def _merge(common: Table, own: Table) -> Table:
    return common | {key: _merge(common[key], value) if key in common else value for key, value in own.items()}
