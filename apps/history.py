"""What the cluster records about its manifests and the VMs' releases, and the note from which it learns their author."""

import json
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import TypedDict

from agent_json import AppliedManifest, Instance, ManifestListing, ReleaseRecord, Status
from checkout import Checkout, person
from declared import MANIFEST, declared_path, read_manifest
from manifest_json import Manifest
from outcome import has_quorum, list_manifests, manifest_hash
from remote import Failure, Host

AUTHOR_NOTE = "/var/lib/blixard-deploy/author.json"
SHORT_COMMIT = 10


class AuthorNote(TypedDict):
    """The content of AUTHOR_NOTE, which agent/daemon/src/author_note.rs reads."""

    # The SHA-256 of the manifest's file.
    manifest: str
    person: str
    revision: str | None
    dirty: bool
    vms: list[str]


@dataclass(frozen=True)
class Release:
    """Where a declaration came from. Any of it may be unknown."""

    revision: str | None = None
    is_dirty: bool = False
    person: str | None = None

    @classmethod
    def parse(cls, record: ReleaseRecord | None) -> "Release":
        record = record or {}
        return cls(record.get("revision"), bool(record.get("dirty")), record.get("person"))

    @property
    def short(self) -> str:
        return (self.revision or "unknown")[:SHORT_COMMIT]

    @property
    def author(self) -> str:
        return self.person or "an unknown person"


class History:
    """The output of `blixard manifest ls --json`."""

    def __init__(self, listing: ManifestListing) -> None:
        # Oldest first. The last is the current manifest.
        self.heads = listing.get("heads", [])
        records = listing.get("releases", [])
        self.declared = {record["vm"]: Release.parse(record["declared"]) for record in records}
        self._running = {each["instance"]: Release.parse(each["release"])
                         for record in records for each in record["running"]}

    def running(self, instance: Instance) -> Release:
        """Returns the release of an instance in the status, which differs from the declared one until its update."""
        return self._running.get(instance["instance"]) or self.declared.get(instance["name"], Release())

    def last_change(self, pattern: str) -> tuple[str, Release]:
        """Returns the latest listed change that matches, and the release of its manifest."""
        for head in reversed(self.heads):
            for line in head["diff"]:
                if re.fullmatch(pattern, line):
                    return line, Release.parse(head.get("release"))
        return "", Release()

    def rolled_back_manifest(self) -> AppliedManifest | None:
        """Returns the record of the previous manifest, if the cluster has returned from it to an earlier one."""
        hashes = [head["hash"] for head in self.heads]
        return self.heads[-2] if hashes and hashes[-1] in hashes[:-2] else None


def read_history(member: Host, status: Status) -> History:
    """Without a quorum, it may be outdated or empty, because the deployment may be what restores the quorum."""
    if not status.get("nodes"):
        return History({})
    listing = list_manifests(member, may_be_stale=not has_quorum(status))
    if "heads" not in listing:
        cause = f"cannot read who has deployed the VMs: {listing.get('message', 'its agent does not respond')}"
        if has_quorum(status):
            raise Failure(f"{member.name}: {cause}; no host was changed", "deploy again")
        member.say(f"warning: {cause}")
    return History(listing)


def read_current(hosts: list[Host], history: History) -> Manifest | None:
    """Returns the cluster's current manifest if a host has it. After an interrupted deployment, only some do."""
    if not history.heads:
        return None
    for host in hosts:
        for path in dict.fromkeys([declared_path(host), MANIFEST]):
            if manifest_hash(host, path) == history.heads[-1]["hash"]:
                return read_manifest(host, path)
    return None


def record_author(manifests: dict[Host, str], checkout: Checkout, vms: list[str]) -> None:
    """Tells each agent where the manifest comes from that its host is about to declare. No `vms` means all."""
    for host, manifest in manifests.items():
        digest = host.read("hash the manifest", f"sha256sum {shlex.quote(manifest)} || true").partition(" ")[0]
        note: AuthorNote = {"manifest": digest, "person": person(host.user), "revision": checkout.commit,
                            "dirty": checkout.is_dirty, "vms": vms}
        write_note(host, "record the author", AUTHOR_NOTE, note)


def write_note(host: Host, step: str, path: str, note: Mapping[str, object]) -> None:
    """Replaces a file durably, because after --boot it is read only at the next boot."""
    host.run(step, f"""
        umask 022; mkdir -p {PurePosixPath(path).parent}
        printf %s {shlex.quote(json.dumps(note))} > {path}.new; sync {path}.new
        mv {path}.new {path}""")
