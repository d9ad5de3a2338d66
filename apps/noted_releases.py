"""Keeps each VM's release on the hosts too, because a restore of the cluster loses those of `deploy --vm`."""

import hashlib
import json
from typing import TypedDict

from checkout import Checkout, person
from declared import read_json
from history import History, Release, write_note
from manifest_json import Manifest, VmEntry
from remote import Host

NOTED_RELEASES = "/var/lib/blixard-deploy/releases.json"


class ReleaseFields(TypedDict):
    revision: str | None
    is_dirty: bool
    person: str | None


class ReleaseNote(TypedDict):
    """What NOTED_RELEASES has for each VM."""

    # The digest of the VM's entry.
    declaration: str
    release: ReleaseFields


def digest(declaration: VmEntry) -> str:
    return hashlib.sha256(json.dumps(declaration, sort_keys=True).encode()).hexdigest()[:16]


def recall_releases(hosts: list[Host], history: History, current: Manifest | None) -> None:
    """Adds to `history` the revisions that the cluster lacks, if the VMs are still declared as the hosts have noted."""
    unknown = {name: vm for name, vm in (current or {}).get("vms", {}).items()
               if name in history.declared and history.declared[name].revision is None}
    for host in hosts:
        if not unknown:
            return
        notes: dict[str, ReleaseNote] = read_json(host, NOTED_RELEASES) or {}
        for name, note in notes.items():
            if name in unknown and note["declaration"] == digest(unknown[name]):
                history.declared[name] = Release(**note["release"])
                del unknown[name]


def note_releases(hosts: list[Host], history: History, current: Manifest | None, new: Manifest,
                  checkout: Checkout) -> None:
    """Notes the release of each VM of the `new` manifest, which is about to replace the `current` one."""
    for host in hosts:
        notes: dict[str, ReleaseNote] = {}
        for name, vm in new.get("vms", {}).items():
            if vm == (current or {}).get("vms", {}).get(name):
                release = history.declared.get(name, Release())
            else:
                release = Release(checkout.commit, checkout.is_dirty, person(host.user))
            if release.revision is not None:
                fields = ReleaseFields(revision=release.revision, is_dirty=release.is_dirty, person=release.person)
                notes[name] = {"declaration": digest(vm), "release": fields}
        write_note(host, "note the releases", NOTED_RELEASES, notes)
