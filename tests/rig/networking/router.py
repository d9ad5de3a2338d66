"""Puts hosts into two subnets, as at two providers. The rig is the router between them, and stands in for the internet."""

import socket
import threading
from collections.abc import Sequence
from pathlib import Path

from host import Host
from network import PREFIX, RIG_NUMBER, run

FAR_BRIDGE, FAR_PREFIX = "far", "192.168.2."
OUTSIDE = "203.0.113.1"
ETH_P_ALL = 3


class Router:
    """It drops packets with a foreign source address. Create it before the hosts boot."""

    def __init__(self, hosts: Sequence[Host], far: Host) -> None:
        self._far = far.name
        self.frames: list[bytes] = []  # all that `far` has sent and received since `capture`
        far.network.attach_rig()
        far.network.router = self._connect
        run("ip", "-batch", "-", text=f"""
            link add {FAR_BRIDGE} address 02:00:00:00:02:fe up type bridge forward_delay 0 mcast_snooping 0
            addr add {FAR_PREFIX}{RIG_NUMBER}/24 dev {FAR_BRIDGE}
            addr add {OUTSIDE}/32 dev lo
        """)
        for setting in ("ip_forward", "conf/all/rp_filter"):
            Path("/proc/sys/net/ipv4", setting).write_text("1")
        for file in (host.root / name for host in hosts for name in ("etc/hosts", "etc/blixard/config.toml")):
            file.write_text(file.read_text().replace(f"{PREFIX}{far.number}", f"{FAR_PREFIX}{far.number}"))
        threading.Thread(target=_tell_sources, args=[socket.create_server((OUTSIDE, 80))], daemon=True).start()

    def _connect(self, host: str, number: int) -> None:
        prefix = FAR_PREFIX if host == self._far else PREFIX
        if host == self._far:
            run("ip", "link", "set", host, "master", FAR_BRIDGE)
            run("ip", "-n", host, "-batch", "-",
                text=f"addr del {PREFIX}{number}/24 dev br0\naddr add {prefix}{number}/24 dev br0\n")
        run("ip", "-n", host, "route", "add", "default", "via", f"{prefix}{RIG_NUMBER}")

    def drop(self, packets: str | None) -> None:
        """Drops the packets between the subnets that match this nftables expression, or none."""
        rule = f"add rule ip router forward iifname . oifname {{ lan . far, far . lan }} {packets} drop" if packets else ""
        run("nft", "-f", "-", text=f"""
            add table ip router
            add chain ip router forward {{ type filter hook forward priority 0; }}
            flush table ip router
            {rule}
        """)

    def capture(self) -> None:
        tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        tap.bind((FAR_BRIDGE, ETH_P_ALL))

        def record() -> None:
            while True:
                self.frames.append(tap.recv(2048))

        threading.Thread(target=record, daemon=True).start()


def _tell_sources(listener: socket.socket) -> None:
    """Answers each connection with the address that it comes from."""
    while True:
        connection, (source, _) = listener.accept()
        with connection:
            connection.sendall(source.encode())
