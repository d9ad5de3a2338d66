"""The fields that the apps read of `blixard COMMAND --json`. docs/reference/formats.md describes them.

A command that fails prints an error or nothing, so every field at the top of an output is optional.
"""

from typing import NotRequired, TypedDict


class Cluster(TypedDict):
    quorum: bool
    featureLevel: int


class Node(TypedDict):
    name: str


class DeclaredInstance(TypedDict):
    """The part of an instance that a manifest can provide too."""

    instance: str
    name: str
    replica: int
    owner: str | None
    volumesNode: str | None
    diskMiB: int


class Instance(DeclaredInstance):
    state: str
    runner: str


class Update(TypedDict):
    vm: str
    state: str
    reason: str | None


class Subject(TypedDict):
    kind: str
    # It is null for the cluster.
    name: str | None


class Problem(TypedDict):
    code: str
    severity: str
    subject: Subject
    hint: str | None


class Port(TypedDict):
    address: str | None
    port: int
    guestPort: int
    protocol: str


class Service(TypedDict):
    vm: str
    ports: list[Port]


class Progress(TypedDict):
    doneBytes: int


class VolumeJob(TypedDict):
    id: str
    operation: str
    instance: str
    progress: Progress | None


class Status(TypedDict, total=False):
    """The output of `status`."""

    cluster: Cluster | None
    nodes: list[Node]
    vms: list[Instance]
    updates: list[Update]
    problemDetails: list[Problem]
    services: list[Service]
    volumeJobs: list[VolumeJob]


class ReleaseRecord(TypedDict, total=False):
    revision: str | None
    dirty: bool
    person: str | None


# `from` is a keyword, so the class syntax cannot declare it.
AppliedManifest = TypedDict(
    "AppliedManifest", {"hash": str, "from": str, "diff": list[str], "release": NotRequired[ReleaseRecord | None]})


class PendingManifest(TypedDict):
    hash: str
    node: str


class InstanceRelease(TypedDict):
    instance: str
    release: ReleaseRecord | None


class VmReleases(TypedDict):
    vm: str
    declared: ReleaseRecord | None
    running: list[InstanceRelease]


class ManifestListing(TypedDict, total=False):
    """The output of `manifest ls`."""

    heads: list[AppliedManifest]
    held: list[PendingManifest]
    releases: list[VmReleases]
    # Only an error has it.
    message: str


class ManifestCheck(TypedDict, total=False):
    """The output of `check-manifest`."""

    hash: str


class PlannedChange(TypedDict):
    instance: str


class UnusedDirectory(TypedDict):
    instance: str
    path: str


class Plan(TypedDict, total=False):
    """The output of `plan`."""

    changes: list[PlannedChange]
    unusedDirectories: list[UnusedDirectory]
    # Only an error has it.
    message: str
