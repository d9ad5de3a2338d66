"""Accounts for the block devices under a host's mounts and ZFS pools."""

import json
import re
from dataclasses import dataclass, field, replace
from typing import NotRequired, TypedDict

from findings import Findings
from mounts import Mount, unescape
from nix_syntax import Default, Settings, to_nix

LOCAL_DISK = re.compile(r"/dev/(sd|hd|vd|xvd|nvme|mmcblk|pmem|sr|cciss)")
RAID_LEVEL = re.compile(r"raid(0|1|4|5|6|10)")
# The device-mapper targets that NixOS's initrd has with the output of nixos-generate-config.
PLAIN_TARGETS = {"linear", "striped", "snapshot", "snapshot-origin"}
DEVICE_TIMEOUT = "x-systemd.device-timeout="


class LsblkNode(TypedDict):
    """A node in the trees that `lsblk --json` prints. A device has one under each of its parents."""

    name: str
    kname: str
    type: str
    tran: str | None
    fstype: str | None
    uuid: str | None
    label: str | None
    mountpoints: list[str | None]
    children: NotRequired[list["LsblkNode"]]


class Device(LsblkNode):
    # The `kname` of the node above.
    parent: str | None


@dataclass
class BlockLayers:
    sections: dict[str, str]
    findings: Findings
    settings: Settings = field(default_factory=dict)
    devices: list[Device] = field(default_factory=list)
    visited: set[str] = field(default_factory=set)

    def account_for(self, mounts: list[Mount], pools: list[str]) -> list[Mount]:
        """Fills in `settings`, and returns the mounts without any swap device that each boot creates again."""
        self._keep_raid()
        for name in self.sections["crypttab"].split():
            self.findings.stop(f"/etc/crypttab unlocks {name}", "environment.etc.crypttab, and its keys")
        if set(self.sections["nvme-transports"].split()) - {"pcie"}:
            self.findings.stop("it has NVMe disks on the network", "the service that connects them")
        try:
            self.devices = _flatten(json.loads(self.sections["block-devices"])["blockdevices"])
        except ValueError:
            self.findings.stop("lsblk does not list its block devices", "any settings for LUKS, LVM and remote disks")
            return mounts
        kept = [self._awaiting_passphrase(mount) for mount in mounts if self._account_for_mount(mount)]
        for device in self.devices:
            if device["fstype"] == "zfs_member" and device["label"] in pools:
                self._visit(device["kname"], f"the pool {device['label']}")
        for name, device in {device["name"]: device for device in self.devices}.items():
            if device["kname"] not in self.visited and device["type"] != "loop" and any(device["mountpoints"]):
                self.findings.warn(f"{name} at {device['mountpoints'][0]} is not in /etc/fstab, and is not kept")
        return kept

    def _keep_raid(self) -> None:
        if not re.search(r"^md\S* : ", self.sections["mdstat"], re.MULTILINE):
            return
        lines = []
        for line in self.sections["mdadm"].splitlines():
            if "/nix/store/" in line:
                self.findings.warn(f"the deployment does not keep this line of mdadm.conf: {line}")
            else:
                lines.append(line)
        # mdmonitor.service fails without a recipient, and NixOS warns about that.
        if not any(line.startswith(("MAILADDR", "PROGRAM")) for line in lines):
            lines.append("MAILADDR root")
        # The names of arrays depend on the host name, which site.nix may change.
        if not any(line.upper().startswith("HOMEHOST") for line in lines):
            lines.append(f"HOMEHOST {self.sections['host-name']}")
        self.settings |= {"boot.swraid.enable": True, "boot.swraid.mdadmConf": "\n".join(lines) + "\n"}

    def _account_for_mount(self, mount: Mount) -> bool:
        """Returns whether the mount's entry can be kept."""
        if mount.is_bind or not re.match(r"/dev/|(PART)?(UUID|LABEL)=|ID=", mount.device):
            return True
        devices = self._devices_of(mount)
        if not devices and re.match(r"/dev/(mapper/|md|(?!disk/)[^/]+/)", mount.device):
            self.findings.stop(f"{mount.device} of {mount.title} is not active", "the settings that create this device")
        elif not devices:
            self.findings.warn(f"{mount.device} is absent; {mount.title} is kept as if on a plain disk")
        for device in devices:
            if mount.type == "auto" and device["fstype"] not in ("ext2", "ext3", "ext4"):
                self.findings.stop(f"{mount.title} has the type auto", f"the fsType {device['fstype']}")
            if mount.type == "swap" and device["type"] == "crypt" and not self._luks_uuid(device):
                self.visited.add(device["kname"])
                self.findings.stop(f"{mount.title} is encrypted without LUKS", "swapDevices with randomEncryption")
                return False
            self._visit(device["kname"], mount.title)
        return True

    def _awaiting_passphrase(self, mount: Mount) -> Mount:
        """The scripted initrd waits for a passphrase indefinitely, but systemd gives up on the device after 90 seconds."""
        is_early = mount.point == "/" or "x-initrd.mount" in mount.options
        has_timeout = any(option.startswith(DEVICE_TIMEOUT) for option in mount.options)
        if not self.sections["scripted-initrd"] or not is_early or mount.is_bind or has_timeout:
            return mount
        if not any(self._is_encrypted(device["kname"]) for device in self._devices_of(mount)):
            return mount
        return replace(mount, options=[*mount.options, f"{DEVICE_TIMEOUT}infinity"])

    def _is_encrypted(self, node: str | None) -> bool:
        rows = (device for device in self.devices if device["kname"] == node)
        return any(device["type"] == "crypt" or self._is_encrypted(device["parent"]) for device in rows)

    def _devices_of(self, mount: Mount) -> list[Device]:
        """Includes the other members of a Btrfs, which have the same UUID."""
        pairs = (line.partition(" ") for line in self.sections["fstab-devices"].splitlines())
        node = {unescape(source): node for source, _, node in pairs}.get(mount.device)
        named = [device for device in self.devices if device["kname"] == node or mount.point in device["mountpoints"]]
        uuids = {device["uuid"] for device in named if device["fstype"] == "btrfs"}
        return [device for device in self.devices if device in named or device["uuid"] in uuids]

    def _visit(self, node: str, consumer: str) -> None:
        if node not in self.visited:
            self.visited.add(node)
            for device in (one for one in self.devices if one["kname"] == node):
                self._account_for_layer(device, consumer)
                if device["parent"]:
                    self._visit(device["parent"], consumer)

    def _account_for_layer(self, device: Device, consumer: str) -> None:
        name = device["name"].removeprefix("/dev/mapper/")
        kind = device["type"]
        if kind == "crypt":
            self._account_for_encryption(device, name, consumer)
        elif kind == "lvm":
            targets = re.findall(rf"^{re.escape(name)}: (\S+)", self.sections["mapper-targets"], re.MULTILINE)
            if other := set(targets or ["unknown"]) - PLAIN_TARGETS:
                self.findings.stop(f"{consumer} is on the LVM volume {name} of type {min(other)}",
                                   "services.lvm and boot.initrd.kernelModules")
        elif device["tran"] in ("iscsi", "fcoe"):
            self.findings.stop(f"{consumer} is on the {device['tran']} disk {name}", "the service that connects it")
        elif not (kind == "part" or RAID_LEVEL.fullmatch(kind) or LOCAL_DISK.match(device["kname"])):
            self.findings.stop(f"{consumer} is on the {kind} device {name}", "the settings that create this device")

    def _account_for_encryption(self, device: Device, name: str, consumer: str) -> None:
        if name in self.sections["crypttab"].split():
            return
        if uuid := self._luks_uuid(device):
            self.settings[f"boot.initrd.luks.devices.{to_nix(name)}.device"] = Default(f"/dev/disk/by-uuid/{uuid}")
            self.findings.stop(f"{consumer} is on the LUKS device {name}, and the survey cannot read how that is unlocked",
                               "boot.initrd.luks and boot.initrd.network, unless you type its passphrase at each boot")
        else:
            self.findings.stop(f"{consumer} is on the encrypted device {name}, without a LUKS header", "boot.initrd.luks")

    def _luks_uuid(self, device: Device) -> str | None:
        parents = (one for one in self.devices if one["kname"] == device["parent"])
        return next((parent["uuid"] for parent in parents if parent["fstype"] == "crypto_LUKS"), None)


def _flatten(trees: list[LsblkNode], parent: str | None = None) -> list[Device]:
    devices: list[Device] = []
    for tree in trees:
        devices.append({**tree, "parent": parent})
        devices += _flatten(tree.get("children", []), tree["kname"])
    return devices
