"""The manifests that hosts declare, and the amendments that `deploy --vm` makes to them."""

import json
import shlex
from typing import Any

from manifest_json import Manifest
from remote import Failure, Host, script_file

MANIFEST = "/etc/blixard/manifest.json"


def declared_path(host: Host, system_manifest: str = MANIFEST) -> str:
    """Returns the path of the manifest that the host declares while its system has this one."""
    return host.read("find its manifest", script_file("declared.sh", "path", system_manifest)).strip()


def plan_command(manifest: str) -> str:
    """Returns the command that plans a manifest. A new system's manifest needs its CLI, which may be a newer release."""
    system = manifest.removesuffix(MANIFEST)
    path = f"PATH={shlex.quote(system)}/sw/bin:$PATH " if system != manifest else ""
    return f"{path}blixard plan {shlex.quote(manifest)}"


def read_json(host: Host, path: str) -> Any:  # noqa: ANN401 (any JSON)
    """Returns the object in a file, or None if there is no such file."""
    text = host.read(f"read {path}", f"[ ! -e {shlex.quote(path)} ] || cat {shlex.quote(path)}")
    try:
        return dict(json.loads(text)) if text else None
    except ValueError as error:
        raise Failure(f"{host.name}: {path} is not JSON: {error}; no host was changed",
                      "check services.blixard.manifestFile") from None


def read_manifest(host: Host, path: str) -> Manifest | None:
    """Returns None if there is no such file."""
    manifest: Manifest | None = read_json(host, path)
    return manifest


def store_manifest(host: Host, manifest: Manifest) -> str:
    """Adds a manifest to the host's store, and returns its path."""
    return host.read("store the manifest", script_file("declared.sh", "store", json.dumps(manifest, sort_keys=True))).strip()


def keep(host: Host, paths: list[str]) -> None:
    """Adds GC roots, which last until no amendment has these paths."""
    host.run("add GC roots", script_file("declared.sh", "keep", *paths))


def declare(host: Host, manifest: str) -> None:
    """Makes a stored manifest the host's amendment, which its agent then offers to the cluster."""
    host.run("declare the manifest", script_file("declared.sh", "amend", manifest))


def forget_superseded(host: Host, system_manifest: str) -> None:
    """Keeps a new system with an earlier manifest from declaring the amendment that an older generation has."""
    host.run("remove an old amendment", script_file("declared.sh", "forget", system_manifest))


def undo(host: Host) -> None:
    """Makes the host offer the manifest of its system. Amendments of other manifests remain, for a rollback."""
    host.run("offer its manifest", script_file("declared.sh", "undo"))
