"""Keeps a host's kernel parameters, and finds what else its kernel and initrd need."""

import re

from findings import Findings
from nix_syntax import Default, Settings

# NixOS adds these to every system. Older releases have security= instead of lsm=, and NixOS refuses the two together.
STANDARD = re.compile(r"loglevel=4|(lsm|security)=.*|root=fstab")
# These work only together with other settings.
DEPENDENT = re.compile(r"(ip|root|netroot|nfsroot|roothash|usrhash|rd\.luks[^=]*)=.*|.*/nix/store/.*")


def kernel_settings(sections: dict[str, str], findings: Findings) -> Settings:
    settings: Settings = {}
    kept = []
    for parameter in re.findall(r'(?:[^"\s]|"[^"]*")+', sections["kernel-params"]):
        if STANDARD.fullmatch(parameter):
            continue
        if level := re.fullmatch(r"loglevel=([0-9]+)", parameter):
            settings["boot.consoleLogLevel"] = Default(int(level[1]))
        elif DEPENDENT.fullmatch(parameter):
            findings.stop(f"the kernel parameter {parameter} depends on other settings", "boot.kernelParams and boot.initrd")
        else:
            kept.append(parameter)
    if sections["initrd-secrets"]:
        findings.stop("its initrd has secrets, such as a key for a disk or for SSH",
                      "boot.initrd.secrets or boot.initrd.network")
    if sections["extra-initrds"]:
        findings.stop("its boot loader loads further initrds", "system.boot.extraInitrd")
    for interface in sections["external-drivers"].split():
        findings.stop(f"the driver of {interface} is not part of Linux", "boot.extraModulePackages")
    return settings | ({"boot.kernelParams": kept} if kept else {})
