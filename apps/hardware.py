"""Composes hardware-NAME.nix. It is a plain NixOS module, so it works with every released template."""

import textwrap

from block_layers import BlockLayers
from findings import Findings
from host_keys import essential_keys, host_key_settings
from kernel_settings import kernel_settings
from mounts import check_persistence, mount_settings, parse_fstab
from nix_syntax import Settings, to_nix
from resolvers import search_domains
from zfs_pools import declared_pools, pool_settings

SCRIPTED_INITRD = ("it boots with the scripted initrd, which systemd replaces; if it runs commands of its own there, or is "
                   'unlocked remotely, follow "Leave the scripted initrd" in Blixard\'s docs/manual/requirements.md')
# The generator of NixOS 22.11 and earlier sets this option, which no longer exists.
REMOVED_OPTION = "hardware.video.hidpi.enable"


def hardware_settings(sections: dict[str, str], findings: Findings) -> Settings:
    if sections["changed-since-boot"]:
        findings.warn("its mounts or kernel parameters have changed since it booted; compare with /run/booted-system")
    if sections["scripted-initrd"]:
        findings.warn(SCRIPTED_INITRD)
    mounts = parse_fstab(sections["fstab"], findings)
    check_persistence(mounts, sections["mount-units"].splitlines(), essential_keys(sections), findings)
    layers = BlockLayers(sections, findings)
    kept = layers.account_for(mounts, declared_pools(sections, mounts))
    settings = mount_settings(kept, findings) | layers.settings | pool_settings(sections, mounts, findings)
    settings |= kernel_settings(sections, findings)
    settings |= host_key_settings(sections, mounts, findings)
    if domains := search_domains(sections):
        settings["networking.search"] = domains
    return settings


def hardware_module(name: str, detected: str, settings: Settings, gaps: list[str]) -> str:
    """`detected` is the module from nixos-generate-config. Each gap becomes an assertion that fails."""
    code = "\n".join(line for line in detected.splitlines()
                     if line.strip() and not line.startswith("#") and REMOVED_OPTION not in line)
    return "\n".join([
        f"# What `nix run .#survey` has found on {name}. You can edit this file.",
        "{ lib, ... }:",
        "{",
        *(_assertions(name, gaps) if gaps else []),
        *(f"  {path} = {to_nix(value)};" for path, value in settings.items()),
        "",
        "  # The drivers that nixos-generate-config has detected.",
        "  imports = lib.singleton (",
        textwrap.indent(code, "    "),
        "  );",
        "}",
    ])


def open_gaps(module: str, gaps: list[str]) -> list[str]:
    """Returns the gaps whose lines the user has not yet removed from a module."""
    lines = {line.strip() for line in module.splitlines()}
    return [gap for gap in gaps if to_nix(gap) in lines]


def _assertions(name: str, gaps: list[str]) -> list[str]:
    step = f"Add that to hosts.{name}.modules in site.nix, and delete this line from hardware-{name}.nix."
    return [
        "  # What the survey could not keep. Delete each line of the list once a module of this host provides it.",
        "  assertions = map (gap: {",
        "    assertion = false;",
        f'    message = "{name}: ${{gap}}. {step}";',
        "  }) [",
        *(f"    {to_nix(gap)}" for gap in gaps),
        "  ];",
        "",
    ]
