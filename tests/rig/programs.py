"""The packages in the PATH of a NixOS unit, as directories of links to the same programs of Debian.

tests/render replaces each store path in a PATH with the directory of that name, so a unit finds only what NixOS gives it.
"""

import re
from pathlib import Path

DIRECTORY = "/usr/lib/nixpkgs"
# The name in nixpkgs → the Debian package.
PACKAGES = {
    "bzip2": "bzip2", "coreutils": "coreutils", "curl": "curl", "findutils": "findutils", "gnugrep": "grep", "gnused": "sed",
    "gzip": "gzip", "iproute2": "iproute2", "lz4": "lz4", "nftables": "nftables", "nix": "nix-bin",
    "openssh": "openssh-client", "qemu": "qemu-utils", "rclone": "rclone", "restic": "restic", "systemd": "systemd",
    "conntrack": "conntrack", "wireguard": "wireguard-tools", "xz": "xz-utils", "zstd": "zstd",
}
# Debian has these in other packages.
MORE_PROGRAMS = {"coreutils": ["/usr/bin/kill"], "systemd": ["/usr/bin/resolvectl"]}
STORE_DIRECTORY = re.compile(r"/nix/store/\w{32}-([a-z0-9]+)[^/\s]*/bin")


def without_store_paths(text: str) -> str:
    """Returns a unit or a script for a host without NixOS. Raises `ValueError` if its PATH has an unknown package."""
    def directory(found: re.Match[str]) -> str:
        if found[1] not in PACKAGES:
            raise ValueError(f"the rig has no stand-in for {found[0]}\nhint: add it to tests/rig/programs.py")
        return f"{DIRECTORY}/{found[1]}/bin"

    text = re.sub(r"/nix/store/[^/\s]+/bin/", "/usr/bin/", text)
    # In nixpkgs, sbin is a link to bin.
    text = re.sub(r":/nix/store/[^/\s]+/sbin\b", "", text)
    return STORE_DIRECTORY.sub(directory, text)


def link_programs(root: Path) -> None:
    """Creates the directory of each package that is installed in a Debian root."""
    for name, package in PACKAGES.items():
        listing = root / f"var/lib/dpkg/info/{package}.list"
        if not listing.exists():
            continue
        directory = root / DIRECTORY.lstrip("/") / name / "bin"
        directory.mkdir(parents=True)
        programs = re.findall(r"^/usr/s?bin/[^/\n]+$", listing.read_text(), re.MULTILINE)
        programs += MORE_PROGRAMS.get(name, [])
        for link, program in {directory / Path(program).name: program for program in programs}.items():
            link.symlink_to(program)
