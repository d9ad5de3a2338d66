"""Installs the runners that the module has built for the VMs in tests/lib/image-vms.nix, and talks to their guests."""

import base64
import json
import re
import shlex
import socket
import struct
import time
from collections.abc import Mapping, Sequence
from typing import Any

from host import Host
from install import RENDERED
from machine import BaseMachine
from store import add_changed_runner

SOURCE = "/nix/store/00000000000000000000000000000000-source"
# Edits of a runner for QEMU 10. The hosts' own is version 11.
OLD_QEMU = "s|/usr/bin/qemu|$(echo /nix/store/*-oldest)/bin/qemu|"
ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;=?]*[A-Za-z]")
SHELL_TIMEOUT = 600


def _rendered() -> dict[str, Any]:
    rendered: dict[str, Any] = json.loads((RENDERED / "image-vms.json").read_text())
    return rendered


def image_manifest(hosts: Sequence[BaseMachine], sources: Mapping[str, str]) -> dict[str, Any]:
    """Adds the runners of these VMs to the hosts' stores, each with the path of its source. Returns their manifest."""
    rendered = _rendered()
    vms = {}
    for name, source in sources.items():
        vm = rendered["vms"][name]
        directory = f"/run/runners/blixard-image-{name}-0"
        steps = [f"rm -rf {directory}"]
        for path, lines in vm["files"].items():
            text = "".join(f"{line}\n" for line in lines).replace(SOURCE, source)
            steps.append(f"printf %s {shlex.quote(text)} | install -D -m 555 /dev/stdin {directory}/{path}")
        (runner,) = {host.succeed(" && ".join([*steps, f"nix-store --add {directory}"])).strip() for host in hosts}
        vms[name] = vm["entry"] | {"runners": [runner]}
    carried: dict[str, Any] = json.loads(hosts[0].succeed("cat /etc/blixard/manifest.json"))
    if any("backend" in vm.get("addresses", []) for vm in vms.values()):
        carried |= {"privateNetworks": rendered["privateNetworks"], "services": rendered["services"]}
    if firewalls := {name: own for name, own in rendered["firewalls"].items() if name in vms}:
        carried["firewalls"] = firewalls
    return carried | {"vms": vms, "networks": rendered["networks"]}


def edited(hosts: Sequence[BaseMachine], manifest: dict[str, Any], edits: str, **fields: object) -> dict[str, Any]:
    """Returns a manifest whose VMs have these fields, and whose runners' scripts have passed through sed."""
    vms = {}
    for name, vm in manifest["vms"].items():
        (runner,) = {add_changed_runner(host, vm["runners"][0], f'sed -i "{edits}" bin/microvm-run') for host in hosts}
        vms[name] = vm | {"runners": [runner]} | fields
    return manifest | {"vms": vms}


def qemu_version(host: Host, instance: str) -> int:
    """Returns the major version in the greeting of a running QEMU."""
    with socket.socket(socket.AF_UNIX) as monitor:
        monitor.connect(host.path(f"/var/lib/blixard/vms/{instance}/{instance}.sock"))
        return int(json.loads(monitor.makefile().readline())["QMP"]["version"]["qemu"]["major"])


def uefi_shell(host: BaseMachine, instance: str, *commands: str) -> str:
    """Runs commands in the UEFI shell of a guest that has nothing to boot, and returns what they print."""
    marker = f"end-{time.monotonic_ns()}"
    # The firmware discards input until the shell has started.
    script = f"""
        rm -f /run/uefi; touch /run/uefi
        await() {{ until grep -aq "$1" /run/uefi; do printf "$2"; sleep 0.3; done; }}
        {{
          await '{marker}-up.$' 'echo {marker}^-up\\r'
          printf '%s\\r' {shlex.join(commands)} 'echo {marker}^-down'
          await '{marker}-down' ''
          printf '\\035'
        }} | blixard console {instance} > /run/uefi
        cat -v /run/uefi | sed 's/\\^\\[/\\x1b/g'
    """
    output = ESCAPE_SEQUENCE.sub("", host.succeed(script, timeout=SHELL_TIMEOUT)).replace("^M", "")
    return output.rpartition(f"{marker}-up\n")[2]


def boot_sector(text: str) -> bytes:
    """Returns a boot sector that prints a line on the serial port and halts."""
    # mov dx, 0x3f8; for each byte: mov al, BYTE; out dx, al; and then: hlt; jmp back
    code = b"\xba\xf8\x03" + b"".join(bytes([0xB0, byte, 0xEE]) for byte in f"{text}\n".encode()) + b"\xf4\xeb\xfd"
    partition = struct.pack("<B3xB3xII", 0x80, 0x83, 2048, 2048)
    return code.ljust(446, b"\0") + partition.ljust(64, b"\0") + b"\x55\xaa"


def write(host: BaseMachine, path: str, data: bytes) -> None:
    """Creates a small file that the VM user can read."""
    host.succeed(f"echo {base64.b64encode(data).decode()} | base64 -d > {path}; chmod 644 {path}")
