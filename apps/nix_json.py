"""The fields that the apps read of `nix COMMAND --json`."""

from typing import NotRequired, TypedDict


class LockedFlake(TypedDict, total=False):
    type: str
    path: str


class FlakeMetadata(TypedDict, total=False):
    """The output of `nix flake metadata`. Its fields depend on the kind of flake and on the implementation of Nix."""

    locked: LockedFlake
    revision: str
    lastModified: int
    fingerprint: str


class BuildResult(TypedDict):
    """One item in the output of `nix build`."""

    drvPath: str
    outputs: dict[str, str]


class PathInfo(TypedDict):
    """One store path in the output of `nix path-info`."""

    narHash: str
    narSize: int
    references: list[str]
    deriver: NotRequired[str | None]
    ca: NotRequired[str | None]
    signatures: NotRequired[list[str]]
