"""VMs whose guest is a network namespace behind their tap. They boot at once, and can send any frame."""

import ctypes
import itertools
import shlex
import socket
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from host import Host
from machine import BaseMachine

NUMBERS = itertools.count(1)


def add_namespace(host: BaseMachine, name: str, link: str, ip: str, settings: str) -> None:
    """Adds a network namespace behind a veth, which is much faster than the tap of `StandIn.boot`."""
    host.succeed(f"ip netns add {name} && ip link add {link} up type veth peer name eth0 netns {name}"
                 f" && ip -n {name} link set eth0 {settings} up && ip -n {name} addr add {ip}/24 dev eth0"
                 f" && ip -n {name} route add default via {ip.rpartition('.')[0]}.1")


class StandIn:
    """A VM with one replica, which has an address from the cluster if `network` is a private one or "default"."""

    def __init__(self, hosts: Sequence[BaseMachine], name: str, network: str | None, **fields: object) -> None:
        self.name = name
        self.mac = f"02:00:00:00:02:{next(NUMBERS):02x}"
        self.host = hosts[0]
        self.ip = ""
        files = {"bin/microvm-run": f"#!/bin/sh\nexec sleep infinity # mac={self.mac}",
                 "share/microvm/tap-interfaces": f"vm-{name}"}
        if network:
            files["bin/blixard-addresses"] = f"#: {self.mac} vm-{name}"
            fields["addresses"] = [network]
        if network not in (None, "default"):
            files["bin/blixard-bridges"] = f"#: vm-{name} bx-{network}"
            fields["needs"] = [f"network:{network}"]
        steps = [f"echo {shlex.quote(text)} | install -D /dev/stdin /run/vm-{name}/{path}" for path, text in files.items()]
        (runner,) = {host.succeed(" && ".join([*steps, f"nix-store --add /run/vm-{name}"])).strip() for host in hosts}
        self.spec = {"runners": [runner], "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 32,
                     "kvm": False, "failover": "manual", "minHealthySeconds": 0} | fields

    def boot(self, host: BaseMachine, ip: str) -> None:
        """Connects the guest of the running VM. It sends nothing by itself."""
        self.host, self.ip = host, ip
        ends = [f"TUN,tun-type=tap,iff-no-pi,tun-name={side}-{self.name}" for side in ("vm", "in")]
        # A write fails while a link is down.
        host.succeed(f"ip netns add {self.name} && systemd-run --collect --unit guest-{self.name} socat -s {' '.join(ends)}")
        host.wait_until_succeeds(f"ip link set in-{self.name} netns {self.name} name eth0")
        self.succeed(f"ip link set eth0 address {self.mac} addrgenmode none mtu {self._mtu()} && ip link set eth0 up"
                     f" && ip addr add {ip}/24 dev eth0 && ip route add default via {ip.rpartition('.')[0]}.1")
        host.wait_until_succeeds(f"grep -q 3 /sys/class/net/vm-{self.name}/brport/state")

    def _mtu(self) -> int:
        return int(self.host.succeed(f"cat /sys/class/net/vm-{self.name}/mtu"))

    def halt(self) -> None:
        self.host.succeed(f"systemctl stop guest-{self.name} && ip netns del {self.name}")

    def inside(self, command: str) -> str:
        """Returns a command for the host that runs `command` in the guest."""
        return f"ip netns exec {self.name} sh -c {shlex.quote(command)}"

    def succeed(self, command: str) -> str:
        return self.host.succeed(self.inside(command))

    def open_socket(self, family: int, kind: int, protocol: int = 0) -> socket.socket:
        """Returns a socket of the guest, for the rig's own use."""
        assert isinstance(self.host, Host)
        with Path(self.host.path(f"/run/netns/{self.name}")).open() as namespace, ThreadPoolExecutor(1) as thread:
            assert thread.submit(ctypes.CDLL(None).setns, namespace.fileno(), 0).result() == 0
            return thread.submit(socket.socket, family, kind, protocol).result()

    def wait_until_reaches(self, ip: str) -> None:
        self.host.wait_until_succeeds(self.inside(f"ping -c 1 -W 1 {ip}"))

    def send(self, frames: Sequence[bytes]) -> None:
        self.succeed(" && ".join(
            f"echo {frame.hex().upper()} | basenc --base16 --decode | socat -u - INTERFACE:eth0" for frame in frames))


def make_room(hosts: Sequence[Host]) -> None:
    """Gives hosts that declare eight CPUs the capacity for hundreds of stand-ins. Call it before they boot."""
    for host in hosts:
        config = host.root / "etc/blixard/config.toml"
        text = config.read_text().replace("cpus = 8", "cpus = 512")
        config.write_text(text.replace("memory_mib = 2048", "memory_mib = 262144"))
