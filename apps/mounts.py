"""Turns a host's /etc/fstab back into the options from which NixOS has written it."""

import re
from dataclasses import dataclass
from pathlib import PurePosixPath

from findings import Findings
from nix_syntax import Default, Settings, to_nix

NETWORK_TYPES = {"nfs", "nfs4", "cifs"}
VOLATILE_TYPES = {"tmpfs", "ramfs"}
# The types for which an entry in fileSystems is all that NixOS needs.
KNOWN_TYPES = NETWORK_TYPES | VOLATILE_TYPES | {
    "auto", "btrfs", "debugfs", "exfat", "ext2", "ext3", "ext4", "f2fs", "hugetlbfs", "iso9660", "jfs", "none", "ntfs",
    "ntfs-3g", "ntfs3", "squashfs", "swap", "tracefs", "udf", "vfat", "xfs", "zfs"}
# The mount options that NixOS derives from settings with further effects.
FLAGS = {"x-initrd.mount": "neededForBoot", "x-systemd.growfs": "autoResize", "x-systemd.makefs": "autoFormat"}
# Paths that may exist only with the old configuration, such as its secrets.
GENERATED_PATH = re.compile(r"(^|=)/(nix/store|run|var/run|mnt-root|etc(?!/nixos\b))/")
REQUIRED_UNIT = re.compile(r"x-systemd\.requires=(?!/|network(-online)?\.target$|zfs-mount\.service$|.*\.mount$)")
# The mount units of systemd and of NixOS itself.
SYSTEM_MOUNT = re.compile(r"/(dev|proc|run|sys)/.*|/tmp|/var/lib/(machines|nfs/rpc_pipefs)")
STATE_DIRECTORIES = ["/var/lib/blixard", "/var/lib/nixos", "/var/lib/secrets"]


@dataclass(frozen=True)
class Mount:
    device: str
    point: str
    type: str
    options: list[str]
    is_checked: bool

    @property
    def title(self) -> str:
        return f"the swap device {self.device}" if self.type == "swap" else f"the mount {self.point}"

    @property
    def is_bind(self) -> bool:
        return "bind" in self.options or "rbind" in self.options


def unescape(text: str) -> str:
    """Reverses the only two escapes that NixOS applies, so that it writes the same field again."""
    return text.replace("\\040", " ").replace("\\011", "\t")


def parse_fstab(text: str, findings: Findings) -> list[Mount]:
    mounts = []
    for number, line in enumerate(text.split("\n"), 1):
        fields = [unescape(one) for one in re.findall(r"[^ \t]+", line)]
        if not fields or fields[0].startswith("#"):
            continue
        if not 3 <= len(fields) <= 6 or "\N{REPLACEMENT CHARACTER}" in line:
            findings.stop(f"line {number} of /etc/fstab is unreadable", "its entry in fileSystems")
            continue
        device, point, kind, options, _, check_pass = fields + ["defaults", "0", "0"][len(fields) - 3:]
        mounts.append(Mount(device, point, kind, re.findall(r'(?:[^,"]|"[^"]*"?)+', options), check_pass != "0"))
    return mounts


def mount_settings(mounts: list[Mount], findings: Findings) -> Settings:
    settings: Settings = {}
    swaps = []
    for mount in mounts:
        path = f"fileSystems.{to_nix(mount.point)}"
        if cause := "is listed twice" if path in settings else _unsupported(mount):
            option = "swapDevices" if mount.type == "swap" else "fileSystems"
            findings.stop(f"{mount.title} {cause}", f"its entry in {option}, and what that depends on")
        elif mount.type == "swap":
            swaps.append({"device": mount.device, "options": mount.options})
        else:
            settings[path] = _file_system(mount)
    return settings | ({"swapDevices": Default(swaps)} if swaps else {})


def check_persistence(mounts: list[Mount], unit_points: list[str], host_keys: list[str], findings: Findings) -> None:
    """Finds the state that /etc/fstab alone does not bring back after a reboot."""
    if points := sorted({point for point in unit_points if not SYSTEM_MOUNT.fullmatch(point)}):
        findings.stop(f"units outside /etc/fstab mount {', '.join(points)}", "systemd.mounts, or its persistence module")

    # host_keys.py reports the keys in /run.
    key_directories = sorted({str(PurePosixPath(key).parent) for key in host_keys if not key.startswith("/run/")})
    needed = [*(key_directories if host_keys else ["/etc/ssh"]), *STATE_DIRECTORIES]
    if not any(mount.point == "/" for mount in mounts):
        findings.stop("/etc/fstab has no root file system", "fileSystems")
    elif lost := [path for path in needed if _mount_of(path, mounts).type in VOLATILE_TYPES]:
        findings.stop(f"a tmpfs holds {', '.join(lost)}", "a persistence module that keeps these directories")


def _mount_of(path: str, mounts: list[Mount]) -> Mount:
    above = [mount for mount in mounts if PurePosixPath(path).is_relative_to(mount.point)]
    return max(above, key=lambda mount: len(mount.point))


def _unsupported(mount: Mount) -> str | None:
    if mount.type not in KNOWN_TYPES:
        return f"has the type {mount.type}"
    if mount.device == "/dev/root":
        return "is on /dev/root, a name that only the scripted initrd creates"
    if mount.type in NETWORK_TYPES and "x-initrd.mount" in mount.options:
        return "uses the network in the initrd"
    if any(re.match(r"pass(word)?2?=.|user(name)?=.*%.", option) for option in mount.options):
        return "has a password, which the survey does not copy"
    for text in [mount.device, *mount.options]:
        if GENERATED_PATH.search(text) or REQUIRED_UNIT.match(text):
            return f"depends on {text}"
    return None


def _file_system(mount: Mount) -> Settings:
    entry: Settings = {"device": Default(mount.device), "fsType": Default(mount.type)}
    # As a default, this list would give way to the options that NixOS adds.
    if options := [option for option in mount.options if option not in FLAGS]:
        entry["options"] = options
    entry |= {setting: True for option, setting in FLAGS.items() if option in mount.options}
    return entry | ({} if mount.is_checked else {"noCheck": Default(True)})
