"""Keeps the ZFS pools that a host imports at boot."""

import re
from pathlib import PurePosixPath

from findings import Findings
from mounts import Mount
from nix_syntax import Default, Settings, to_nix


def declared_pools(sections: dict[str, str], mounts: list[Mount]) -> list[str]:
    imported = set(re.findall(r"/zfs-import-(.+)\.service", sections["zfs-imports"]))
    return sorted(imported | _pools_of(mounts))


def pool_settings(sections: dict[str, str], mounts: list[Mount], findings: Findings) -> Settings:
    settings: Settings = {}
    pools = declared_pools(sections, mounts)
    if pools:
        # The host ID is kept, so no import needs force. NixOS warns if an older stateVersion leaves this at its default.
        settings["boot.zfs.forceImportRoot"] = Default(value=False)
    if extra := sorted(set(pools) - _pools_of(mounts)):
        settings |= {"boot.supportedFilesystems": ["zfs"], "boot.zfs.extraPools": extra}
    for pool, directories in _device_directories(sections["zfs-devices"]).items():
        if pool not in pools:
            findings.stop(f"NixOS has no unit that imports the pool {pool}", "boot.zfs.extraPools, if it is permanent")
        elif len(directories) != 1:
            findings.stop(f"the devices of the pool {pool} are not in one directory", "boot.zfs.devNodes")
        elif directories != {"/dev/disk/by-id"}:
            settings[f"boot.zfs.pools.{to_nix(pool)}.devNodes"] = Default(min(directories))
    for dataset in sections["zfs-encryption"].splitlines():
        if dataset.partition("/")[0] in pools:
            findings.stop(f"the dataset {dataset} is encrypted, and the survey cannot read how it is unlocked",
                          "boot.zfs, boot.initrd.network and its keys, unless you type its passphrase at each boot")
    return settings


def _pools_of(mounts: list[Mount]) -> set[str]:
    return {mount.device.partition("/")[0] for mount in mounts if mount.type == "zfs" and not mount.is_bind}


def _device_directories(status: str) -> dict[str, set[str]]:
    """Returns where each pool in the output of `zpool status -P` has found its devices."""
    parts = re.split(r"^ *pool: (.+)$", status, flags=re.MULTILINE)[1:]
    return {pool: {str(PurePosixPath(path).parent) for path in re.findall(r"^\s+(/\S+) +ONLINE", text, re.MULTILINE)}
            for pool, text in zip(parts[::2], parts[1::2], strict=True)}
