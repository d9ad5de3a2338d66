"""Gives container hosts what NixOS provides for private networks: WireGuard, forwarding and systemd-resolved."""

import json
from collections.abc import Iterable, Sequence
from typing import Any

from host import Host
from image import put
from machine import Machine
from manifests import MANIFEST, amend
from store import add_changed_runner, mac

# The machine's kernel may lack WireGuard. The network service adopts a link that exists.
WIREGUARD = """[Service]
Type=forking
ExecStartPre=/usr/sbin/sysctl -q net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=1
ExecStart=/usr/bin/wireguard-go blixard0
Restart=always
"""
# Unlike the kernel, wireguard-go reopens its socket for an unchanged port, and so loses packets. `syncconf` always sets the
# port. Unless a peer must be removed, `addconf` does the same without it.
WG = """#!/bin/sh
PATH=/usr/bin
[ "$1" = syncconf ] || exec wg.real "$@"
config=$(cat "$3")
command=addconf filter=/^ListenPort/d
for current in "ListenPort=$(wg.real show "$2" listen-port)" $(wg.real show "$2" peers); do
  case $config in *"$current"*) ;; *) command=syncconf filter= ;; esac
done
echo "$config" | sed "$filter" | wg.real $command "$2" /dev/stdin
"""
DEPENDENCIES = "[Unit]\nWants=wireguard.service systemd-resolved.service\nAfter=wireguard.service systemd-resolved.service\n"


def prepare(hosts: Iterable[Host]) -> None:
    """Call it before the hosts boot."""
    for host in hosts:
        units = host.root / "etc/systemd/system"
        put(units / "wireguard.service", WIREGUARD)
        put(units / "blixard-taps.service.d/tunnel.conf", DEPENDENCIES)
        (host.root / "usr/bin/wg").rename(host.root / "usr/bin/wg.real")
        put(host.root / "usr/bin/wg", WG, 0o755)
        (units / "systemd-resolved.service").unlink()
        (host.root / "etc/resolv.conf").unlink(missing_ok=True)
        put(host.root / "etc/resolv.conf", "nameserver 127.0.0.53\n")


def attached(hosts: Sequence[Machine], name: str, spec: dict[str, Any]) -> dict[str, Any]:
    """Does to a VM with prebuilt runners what `network = "backend"` does to a guest."""
    runners = []
    for replica, runner in enumerate(spec["runners"]):
        lists = "; ".join(f"echo '{line}' > {file}" for file, line in _lists(f"{name}-{replica}").items())
        (changed,) = {add_changed_runner(host, runner, f"cd bin; {lists}") for host in hosts}
        runners.append(changed)
    return spec | {"runners": runners, "needs": ["network:backend"], "addresses": ["backend"]}


def attach_declared(hosts: Sequence[Host], name: str) -> None:
    """Like `attached`, for a VM of the manifest that the hosts will boot with. Its runners keep their store paths."""
    amend(hosts, name, needs=["network:backend"], addresses=["backend"])
    for host in hosts:
        for replica, runner in enumerate(json.loads((host.root / MANIFEST).read_text())["vms"][name]["runners"]):
            for file, line in _lists(f"{name}-{replica}").items():
                put(host.directory / runner.lstrip("/") / "bin" / file, line + "\n")


def _lists(instance: str) -> dict[str, str]:
    return {"blixard-bridges": f"#: vm-{instance} bx-backend", "blixard-addresses": f"#: {mac(instance)} vm-{instance}"}
