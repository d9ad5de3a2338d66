"""Reads the value of boot.loader from the installer of a host's running system."""

import re
from typing import Any, NotRequired, TypedDict
from xml.etree import ElementTree

from findings import Findings

# The settings that are kept if they differ from these defaults.
GRUB_DEFAULTS = {"copyKernels": False, "extraConfig": "", "extraEntries": "", "extraGrubInstallArgs": [],
                 "extraPerEntryConfig": "", "forceInstall": False, "fsIdentifier": "uuid", "storePath": "/nix/store",
                 "useOSProber": False}
# The lines that NixOS itself puts into an installer.
STANDARD_LINE = re.compile(r'|#.*|set -.*|export (GRUB_ENABLE_CRYPTODISK|PERL5LIB)=\S*'
                           r'|.*-grub-config\.xml \$@|\S*systemd-boot\S* "\$@"')


class GrubConfig(TypedDict):
    """A grub-config.xml, which also has the settings in GRUB_DEFAULTS."""

    bootPath: str
    bootloaderId: str
    devices: list[str]
    efiSupport: bool
    efiInstallAsRemovable: bool
    efiSysMountPoint: str
    canTouchEfiVariables: bool
    users: NotRequired[dict[str, object]]
    extraPrepareConfig: NotRequired[str]


class EfiOptions(TypedDict):
    efiSysMountPoint: str
    canTouchEfiVariables: NotRequired[bool]


class SystemdBootOptions(TypedDict):
    enable: bool
    xbootldrMountPoint: NotRequired[str]


# The value of boot.loader. `grub` can have any option of NixOS.
BootLoader = TypedDict(
    "BootLoader", {"systemd-boot": SystemdBootOptions, "grub": dict[str, object], "efi": EfiOptions}, total=False)


def read_boot_loader(sections: dict[str, str], findings: Findings) -> BootLoader | None:
    """Returns None for an unknown boot loader. NixOS then builds no system until a module configures one."""
    if not all(STANDARD_LINE.fullmatch(line.strip()) for line in sections["boot-script"].splitlines()):
        findings.stop("the installer of its boot loader runs further commands", "the loader's extraInstallCommands")
    if sections["boot-installer"] == "install-systemd-boot":
        loader = _systemd_boot(sections)
        cause = "bootctl does not find the partition of systemd-boot"
    elif sections["boot-installer"] == "install-grub":
        loader = _configured_grub(sections, findings) or _installed_grub(sections)
        cause = "the settings of GRUB are unreadable"
    else:
        loader = None
        cause = "its boot loader is neither systemd-boot nor GRUB"
    if loader is None:
        findings.warn(f"{cause}; the build fails until a module of the host sets boot.loader")
    return loader


def _systemd_boot(sections: dict[str, str]) -> BootLoader | None:
    esp = sections["esp"]
    options: SystemdBootOptions = {"enable": True}
    if sections["xbootldr"] not in ("", esp):
        options["xbootldrMountPoint"] = sections["xbootldr"]
    return {"systemd-boot": options, "efi": {"efiSysMountPoint": esp}} if esp else None


def _configured_grub(sections: dict[str, str], findings: Findings) -> BootLoader | None:
    """Reads the installer's input, which is one XML document for each boot directory."""
    documents = re.findall(r"<expr>.*?</expr>", sections["grub-configs"], re.DOTALL)
    boots: list[GrubConfig] = [_from_xml(ElementTree.fromstring(document)[0]) for document in documents]
    if not boots:
        return None
    first = boots[0]
    grub: dict[str, object] = {"enable": True, "efiSupport": first["efiSupport"],
                               "efiInstallAsRemovable": first["efiInstallAsRemovable"]}
    if [boot["bootPath"] for boot in boots] == ["/boot"]:
        grub["devices"] = first["devices"]
    else:
        grub["mirroredBoots"] = [
            {"path": boot["bootPath"], "devices": boot["devices"], "efiBootloaderId": boot["bootloaderId"],
             "efiSysMountPoint": boot["efiSysMountPoint"]} for boot in boots]
    if "GRUB_ENABLE_CRYPTODISK=y" in sections["boot-script"]:
        grub["enableCryptodisk"] = True
    for name, default in GRUB_DEFAULTS.items():
        value = first.get(name, default)
        if "/nix/store/" in str(value):
            findings.stop(f"GRUB's {name} refers to the Nix store", f"boot.loader.grub.{name}")
        elif value != default:
            grub[name] = value
    if first.get("users"):
        findings.stop("GRUB has passwords", "boot.loader.grub.users")
    if first.get("extraPrepareConfig", "").strip():
        findings.stop("GRUB installs further files", "boot.loader.grub.extraFiles or extraPrepareConfig")
    efi: EfiOptions = {"efiSysMountPoint": first["efiSysMountPoint"], "canTouchEfiVariables": first["canTouchEfiVariables"]}
    return {"grub": grub, "efi": efi}


def _installed_grub(sections: dict[str, str]) -> BootLoader | None:
    """Reads the record of the last installation in /boot, which has only the devices."""
    state = sections["grub-state"].splitlines()
    if len(state) < 5:
        return None
    efi_target, devices, esp = state[2:5]
    has_efi = efi_target in ("only", "both")
    grub = {"enable": True, "devices": (devices or "nodev").split(","), "efiSupport": has_efi,
            "efiInstallAsRemovable": has_efi and not sections["grub-entries"]}
    return {"grub": grub, "efi": {"efiSysMountPoint": esp or "/boot"}}


def _from_xml(element: ElementTree.Element) -> Any:  # noqa: ANN401
    """Reverses builtins.toXML, except that numbers stay strings."""
    match element.tag:
        case "attrs":
            return {attribute.get("name"): _from_xml(attribute[0]) for attribute in element}
        case "list":
            return [_from_xml(item) for item in element]
        case "bool":
            return element.get("value") == "true"
    return element.get("value")
