"""Finds what a new system lacks of the way in which its host has booted.

The rules compare meanings, not files: store paths, NixOS's defaults and the kind of initrd all change with nixpkgs.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from systems import Loss, Systems, Texts, rows

# NixOS's `pathsNeededForBoot`.
EARLY_MOUNTS = {"/", "/nix", "/nix/store", "/var", "/var/log", "/var/lib", "/var/lib/nixos", "/etc", "/usr"}
CRITICAL_MOUNT = re.compile(r"/(boot|efi).*|/(root|nix/var|etc/ssh|var/lib/secrets|var/lib/blixard)(/.*)?")
# With any of these, a failed mount does not end in emergency mode.
OPTIONAL = {"nofail", "noauto", "x-systemd.automount", "_netdev"}
NETWORK_FILE_SYSTEMS = {"nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "sshfs", "fuse.sshfs"}
# sshd refuses keys below a tmpfs root that has the default mode.
CRITICAL_OPTION = re.compile(r"zfsutil|r?bind|degraded|nouuid|(subvol|subvolid|lowerdir|upperdir|logdev|mode)=.*")
NAMING_PARAMETER = re.compile(r"(net\.ifnames|net\.naming.scheme|ifname)=")
CRITICAL_PARAMETER = re.compile(
    r"(ip|bond|vlan|console|nomodeset|\w*iommu[\w.]*|intremap|pcie?(_\w+)?|acpi\w*|no\w*apic|irqpoll|idle|\w+\.max_cstate"
    r"|memmap|efi|root(delay|wait|flags|fstype)|zfs_?force|module_blacklist|modprobe\.blacklist"
    r"|(rd\.(luks|md|lvm)|luks|nvme_core|libata|usb_storage|md_mod|raid0)(\..*)?)")
LOADERS = ["grub", "systemd-boot", "limine", "refind", "extlinux"]
# As the commands of the scripted initrd and the options of crypttab name them.
UNLOCKING = {
    "a key file": r"--key-file[= ](?!-|/clevis-)",
    "a detached header": r"\bheader=",
    "the TPM": r"tpm2-device=",
    "a FIDO2 token": r"fido2-device=|fido2luks",
    "a smart card": r"pkcs11-uri=|\bgpg ",
    "a YubiKey": r"hextorb",
    "Clevis": r"/clevis-",
}


@dataclass(frozen=True)
class Mount:
    device: str
    kind: str
    options: set[str]

    @property
    def blocks_boot(self) -> bool:
        return not self.options & OPTIONAL and self.kind not in NETWORK_FILE_SYSTEMS


@dataclass(frozen=True)
class Encrypted:
    name: str
    device: str
    unlocking: set[str]


def boot_losses(systems: Systems) -> Iterator[Loss]:
    yield from mount_losses(systems)
    yield from impossible_mounts(systems)
    yield from parameter_losses(systems)
    yield from driver_losses(systems)
    yield from loader_losses(systems)
    if systems.booted["initrd-unreadable"] or systems.new["initrd-unreadable"]:
        yield Loss("may lack RAID, LUKS or drivers: the host cannot unpack an initrd with cpio and its compressor")
    else:
        yield from initrd_losses(systems)
        yield from encryption_losses(systems)
        yield from blocked_unlocking(systems)


def mounts(system: Texts) -> dict[str, Mount]:
    entries = [[*row, "defaults"] for row in rows(system["fstab"]) if len(row) >= 3 and row[2] != "swap"]
    return {point: Mount(device, kind, set(re.sub(r"(?<=subvol=)/|(?<=mode=)0", "", options).split(",")) - {"defaults"})
            for device, point, kind, options, *_ in (map(without_hashes, entry) for entry in entries)}


def without_hashes(text: str) -> str:
    return re.sub(r"/nix/store/\w{32}-[^/,:\s]*", "/nix/store/…", text)


def is_system_directory(point: str) -> bool:
    return point in EARLY_MOUNTS or bool(CRITICAL_MOUNT.fullmatch(point))


def mount_losses(systems: Systems) -> Iterator[Loss]:
    kept = mounts(systems.new)
    for point, old in mounts(systems.booted).items():
        is_needed = is_system_directory(point) or "x-initrd.mount" in old.options
        if not (new := kept.get(point)):
            yield Loss(f"does not mount {point}", is_needed)
            continue
        if systems.device(old.device) != systems.device(new.device) and not old.kind == new.kind == "tmpfs":
            yield Loss(f"mounts {point} from {new.device} instead of {old.device}", is_needed)
        elif old.kind != new.kind and not {old.kind, new.kind} & {"auto", "none"}:
            yield Loss(f"mounts {point} as {new.kind} instead of {old.kind}", is_needed or new.blocks_boot)
        for option in sorted(old.options - new.options):
            if option in OPTIONAL:
                is_critical = new.blocks_boot
            elif option == "x-initrd.mount":
                is_critical = point not in EARLY_MOUNTS
            else:
                is_critical = bool(CRITICAL_OPTION.fullmatch(option)) and (is_needed or new.blocks_boot)
            yield Loss(f"mounts {point} without the option {option}", is_critical)
        for option in sorted(new.options - old.options):
            if option.startswith("subvol"):
                yield Loss(f"mounts {point} with the new option {option}", is_needed or new.blocks_boot)
    units = set(systems.booted["mount-units"].splitlines()) - set(systems.new["mount-units"].splitlines())
    for point in sorted(units - set(kept)):
        yield Loss(f"does not mount {point}", is_system_directory(point))
    host_id = systems.booted["host-id"].strip()
    if host_id not in systems.new["host-id"] and any(mount.kind == "zfs" for mount in kept.values()):
        yield Loss(f"imports ZFS pools without networking.hostId {host_id}")
    swaps = {systems.device(row[0]) for row in rows(systems.new["fstab"])}
    for row in rows(systems.booted["fstab"]):
        if row[2:3] == ["swap"] and systems.device(row[0]) not in swaps:
            yield Loss(f"does not swap to {row[0]}", is_critical=False)


def impossible_mounts(systems: Systems) -> Iterator[Loss]:
    """Finds the changed mounts that would end the boot in emergency mode."""
    booted = mounts(systems.booted)
    opened = {f"/dev/mapper/{each.name}" for each in early_encrypted(systems.new) + crypttab(systems.new["crypttab"])}
    for point, mount in mounts(systems.new).items():
        if not mount.blocks_boot or mount == booted.get(point) or mount.options & {"bind", "rbind"}:
            continue
        # bcachefs joins its devices with colons.
        names = set(re.split(r":(?=/dev/)", mount.device)) - opened
        if mount.kind == "autofs" or any(systems.device(name).startswith("/dev/") for name in names):
            yield Loss(f"requires {mount.device} for {point}, but the host has no such device")
        elif mount.kind == "overlay" and not any(option.startswith("lowerdir") for option in mount.options):
            yield Loss(f"requires the overlay {point}, which has no lowerdir")


def parameter_losses(systems: Systems) -> Iterator[Loss]:
    old = set(without_hashes(systems.booted["kernel-params"]).split())
    new = set(without_hashes(systems.new["kernel-params"]).split())
    drivers = (systems.host["disk-drivers"] + systems.host["card-drivers"]).split()
    for parameter in sorted(old - new):
        name = parameter.partition("=")[0].replace("-", "_")
        is_known = CRITICAL_PARAMETER.fullmatch(name) or NAMING_PARAMETER.match(parameter)
        yield Loss(f"lacks the kernel parameter {parameter}", bool(is_known) or name.partition(".")[0] in drivers)
    for parameter in sorted(filter(NAMING_PARAMETER.match, new - old)):
        yield Loss(f"renames network interfaces with the kernel parameter {parameter}")


def loader(system: Texts) -> str | None:
    installer = re.sub(r"/\S*/\w{32}-", "", system["installer"])
    if not installer or re.search(r"no-bootloader|do not know how", installer):
        return None
    return next((name for name in LOADERS if name in installer), "an external boot loader")


def grub_setting(system: Texts, name: str) -> set[str]:
    """Returns the values of a setting in the grub-config.xml of all mirrors."""
    elements = re.findall(rf'<attr name="{name}">(.*?)</attr>', system["grub"], re.DOTALL)
    return set(re.findall(r'value="([^"]*)"', "".join(elements)))


def loader_losses(systems: Systems) -> Iterator[Loss]:
    old = systems.booted
    new = systems.new
    if loader(old) and loader(old) != loader(new):
        yield Loss(f"installs {loader(new) or 'no boot loader'} instead of {loader(old)}")
        return
    disks = {systems.device(disk) for disk in grub_setting(new, "devices")}
    for disk in sorted(grub_setting(old, "devices") - {"nodev"}):
        if systems.device(disk) not in disks:
            yield Loss(f"does not install GRUB on {disk}")
    for path in sorted(grub_setting(old, "bootPath") - grub_setting(new, "bootPath")):
        yield Loss(f"does not install GRUB in {path}")
    for name in ["efiSupport", "efiInstallAsRemovable"]:
        if "true" in grub_setting(old, name) - grub_setting(new, name):
            yield Loss(f"lacks boot.loader.grub.{name}")
    if "CRYPTODISK=y" in old["grub-installer"] and "CRYPTODISK=y" not in new["grub-installer"]:
        yield Loss("lacks boot.loader.grub.enableCryptodisk")


def modules(files: str) -> set[str]:
    return {path.rpartition("/")[2].partition(".")[0].replace("-", "_") for path in files.split() if ".ko" in path}


def kernel_series(system: Texts) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", system["kernel"])[:2]]


def driver_losses(systems: Systems) -> Iterator[Loss]:
    used = set((systems.host["disk-drivers"] + " " + systems.host["card-drivers"]).split())
    # A newer kernel may have renamed one of its own drivers.
    if kernel_series(systems.new) > kernel_series(systems.booted):
        used &= set(systems.host["external-drivers"].split())
    dropped = modules(systems.booted["modules"]) - modules(systems.new["modules"]) - modules(systems.new["built-in"])
    for driver in sorted(dropped & used):
        yield Loss(f"lacks the driver {driver} (boot.kernelPackages or boot.extraModulePackages)")


def initrd_losses(systems: Systems) -> Iterator[Loss]:
    def has(system: Texts, pattern: str) -> bool:
        return bool(re.search(pattern, system["initrd-files"] + system["stage-1"] + system["kernel-params"], re.MULTILINE))

    layers = systems.host["layers"]
    has_luks = bool(early_encrypted(systems.booted))
    needs_network = has(systems.booted, r"bin/(sshd|dropbear|clevis)$")
    features = [
        ("software RAID (boot.swraid.enable)", r"bin/mdadm$", "raid" in layers or "linear" in layers),
        ("LVM", r"bin/lvm$", "lvm" in layers),
        ("multipath", r"bin/multipathd?$", "mpath" in layers),
        ("iSCSI", r"bin/iscsid$", True),
        ("SSH for remote unlocking (boot.initrd.network.ssh)", r"bin/(sshd|dropbear)$", True),
        ("Clevis", r"bin/clevis$", True),
        ("a network", r"etc/systemd/network/.*\.network$|\budhcpc |\bip a|(^| )ip=", needs_network),
        # systemd uses an enrolled token without any option in crypttab.
        ("TPM unlocking", r"libcryptsetup-token-systemd-tpm2", has_luks),
        ("FIDO2 unlocking", r"libcryptsetup-token-systemd-fido2", has_luks),
    ]
    for name, pattern, is_used in features:
        if is_used and has(systems.booted, pattern) and not has(systems.new, pattern):
            yield Loss(f"has an initrd without {name}")
    used = (systems.host["disk-drivers"] + (systems.host["card-drivers"] if needs_network else "")).split()
    used += systems.host["layer-drivers"].split()
    dropped = modules(systems.booted["initrd-files"]) - modules(systems.new["initrd-files"])
    # A driver that is no module of the new kernel has been renamed or built in.
    for driver in sorted(dropped & set(used) & modules(systems.new["modules"])):
        yield Loss(f"has an initrd without the driver {driver} (boot.initrd.availableKernelModules)")


def unlocking(text: str) -> set[str]:
    return {method for method, pattern in UNLOCKING.items() if re.search(pattern, text)}


def crypttab(text: str) -> list[Encrypted]:
    entries = [[*row, "-", "-"] for row in rows(text) if len(row) >= 2]
    return [Encrypted(name, device, unlocking(options if key == "none" else f"--key-file={key} {options}"))
            for name, device, key, options, *_ in entries]


def early_encrypted(system: Texts) -> list[Encrypted]:
    """Returns the devices that either kind of initrd opens."""
    commands: dict[tuple[str, str], str] = {}
    pattern = r"^(.*(?:cryptsetup luksOpen|fido2luks open)(?: --key-file \S+| --\S+)* (\S+) ([^\s;]+).*)"
    for command, device, name in re.findall(pattern, system["stage-1"], re.MULTILINE):
        commands[name, device] = f"{commands.get((name, device), '')} {command}"
    scripted = [Encrypted(name, device, unlocking(text)) for (name, device), text in commands.items()]
    return scripted + crypttab(system["initrd-crypttab"])


def blocked_unlocking(systems: Systems) -> Iterator[Loss]:
    """Finds what the new initrd would wait for, unlike the booted one."""
    known = {systems.device(each.device) for each in early_encrypted(systems.booted)}
    for each in early_encrypted(systems.new):
        if (device := systems.device(each.device)) in known:
            continue
        if device.startswith("/dev/"):
            yield Loss(f"opens {each.name} on {each.device}, but the host has no such device")
        elif not each.unlocking:
            yield Loss(f"waits at boot for the passphrase of {each.name}")
    for path in sorted(set(systems.booted["initrd-secrets"].split()) - set(systems.new["initrd-secrets"].split())):
        if path in systems.new["stage-1"] + systems.new["initrd-crypttab"]:
            yield Loss(f"has an initrd without the key file {path} (boot.initrd.secrets)")


def encryption_losses(systems: Systems) -> Iterator[Loss]:
    early = early_encrypted(systems.new)
    sources = {mount.device for mount in mounts(systems.new).values()}
    stages = [(early_encrypted(systems.booted), early),
              (crypttab(systems.booted["crypttab"]), early + crypttab(systems.new["crypttab"]))]
    for before, after in stages:
        kept = {systems.device(each.device): each for each in after}
        for old in before:
            if not (new := kept.get(systems.device(old.device))):
                yield Loss(f"does not open the LUKS device {old.name} on {old.device}")
                continue
            if new.name != old.name and f"/dev/mapper/{old.name}" in sources:
                yield Loss(f"mounts /dev/mapper/{old.name}, but opens that device as {new.name}")
            for method in sorted(old.unlocking - new.unlocking):
                yield Loss(f"does not unlock {old.name} with {method}")
