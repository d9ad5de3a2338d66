"""The fields that the apps read of a manifest, and of the parts from which modules/cluster/parts.nix assembles it.

The values have further fields, which the apps compare and copy.
"""

from typing import Generic, NotRequired, TypedDict, TypeVar


class VmEntry(TypedDict):
    runners: list[str]
    host: NotRequired[str | None]
    needs: NotRequired[list[str] | None]
    diskMiB: NotRequired[int]


# The entry of each VM, by name.
Vms = dict[str, VmEntry]


class Manifest(TypedDict, total=False):
    cluster: dict[str, object]
    vms: Vms
    firewalls: dict[str, object]
    services: dict[str, object]


class Summary(TypedDict):
    """All that hosts and other VMs depend on in a VM."""

    needs: list[str]


class DeployedSummaries(TypedDict):
    """A host's summaries.json."""

    modulesHash: str
    summaries: dict[str, Summary]


class Part(TypedDict):
    entry: VmEntry
    summary: Summary
    warnings: list[str]


# A string that depends on store paths, as evaluation.nix encodes it.
StringWithContext = TypedDict("StringWithContext", {"@text": str, "@context": dict[str, object]})


class EncodedEntry(TypedDict):
    runners: list[str | StringWithContext]


class EncodedPart(TypedDict):
    """A part whose strings still have their contexts."""

    entry: EncodedEntry
    imageChecks: list[StringWithContext]


PartT = TypeVar("PartT", Part, EncodedPart)


class EvaluatedVms(TypedDict, Generic[PartT]):
    """The result of `parts` in evaluation.nix."""

    modulesHash: str
    # The manifest without the attributes that are computed from the VMs.
    clusterSettings: Manifest
    # The names of all VMs, including those that were not evaluated.
    names: list[str]
    parts: dict[str, PartT]
