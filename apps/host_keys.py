"""Keeps a host's SSH host keys. With new ones, logins fail after the first switch, and secrets cannot be decrypted."""

from pathlib import PurePosixPath

from findings import Findings
from mounts import Mount
from nix_syntax import Default, Settings

DEFAULT_KEYS = {"/etc/ssh/ssh_host_ed25519_key", "/etc/ssh/ssh_host_rsa_key"}
# NixOS 26.11 has added the first of these default keys, and 27.05 the second.
ADDED_KEYS = {"/etc/ssh/ssh_host_mldsa44_ed25519_key", "/etc/ssh/ssh_host_ecdsa_nistp384_key"}
KEY_TYPES = {"mldsa44": "mldsa44-ed25519", "ecdsa": "ecdsa", "rsa": "rsa"}
# What is in these directories exists only with the old configuration.
GENERATED = ("/nix/store/", "/run/")


def host_key_settings(sections: dict[str, str], mounts: list[Mount], findings: Findings) -> Settings:
    """The survey has resolved the symlinks in the keys' paths, because the new system lacks the links of the old one."""
    keys = sections["ssh-host-keys"].splitlines()
    # A persistence module may bind a key into place from a service.
    bound = set(sections["mounted-host-keys"].splitlines()) - {mount.point for mount in mounts}
    generated = [key for key in keys if key.startswith(GENERATED) or key in bound]
    if generated:
        findings.stop(f"its configuration provides the SSH host key {generated[0]}",
                      "services.openssh.hostKeys, and the module that installs the key")
        return {}
    if set(essential_keys(sections)) <= DEFAULT_KEYS:
        return {}
    return {"services.openssh.hostKeys": Default([{"path": key, "type": _type_of(key)} for key in keys])}


def essential_keys(sections: dict[str, str]) -> list[str]:
    """Returns the keys that must survive. Those that an upgrade of NixOS has added count only if there is no other."""
    keys = sections["ssh-host-keys"].splitlines()
    return [key for key in keys if key not in ADDED_KEYS] or keys


def _type_of(key: str) -> str:
    """NixOS uses the type only to generate a key that is missing, so a guess from the name is enough."""
    name = PurePosixPath(key).name
    return next((kind for part, kind in KEY_TYPES.items() if part in name), "ed25519")
