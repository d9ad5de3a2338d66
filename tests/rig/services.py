"""What scenarios about services share: the hosts' settings, a client with one address, and the holders of that address."""

import socket
import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from external.load_balancer import REQUEST_TIMEOUT
from host import Host
from image import put

FLOATING = "192.168.1.80"
# NixOS does not load br_netfilter by default, and the module enables forwarding.
SYSCTLS = "sysctl -q -e net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0"
POLL_INTERVAL = 0.05


def prepare(hosts: Iterable[Host]) -> None:
    """Lets hosts publish VMs on their LAN. Call it before they boot."""
    for host in hosts:
        put(host.root / "etc/systemd/system/blixard-taps.service.d/sysctl.conf",
            f"[Service]\nExecStartPre=+/usr/sbin/{SYSCTLS}\n")


def request(address: str, port: int, timeout: float = REQUEST_TIMEOUT, source_port: int = 0) -> str:
    """Sends one request from the rig, and returns the response."""
    with socket.create_connection((address, port), timeout, ("", source_port)) as connection:
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        return connection.makefile().read()


class Client(threading.Thread):
    """Sends one request after another and never retries, until `end` is called. Requires `network.attach_rig()`."""

    def __init__(self, address: str, port: int, interval: float = 0.02) -> None:
        super().__init__(daemon=True)
        self._server, self._interval = (address, port), interval
        self.succeeded = 0
        self.slowest = 0.0  # in seconds
        self.lost: list[tuple[float, float]] = []  # when each lost request began and ended, by time.monotonic()
        self._over = threading.Event()

    def run(self) -> None:
        while not self._over.wait(self._interval):
            began = time.monotonic()
            try:
                response = request(*self._server)
            except OSError as error:
                response = str(error)
            if " answers" in response:
                self.succeeded += 1
                self.slowest = max(self.slowest, time.monotonic() - began)
            else:
                self.lost.append((began, time.monotonic()))

    def end(self) -> None:
        self._over.set()
        self.join()


class Holders:
    """Sees from outside the hosts which kernels have an address, even while all their processes are frozen."""

    def __init__(self, hosts: Sequence[Host], address: str) -> None:
        self._hosts, self._address = hosts, address
        self.changes: list[tuple[float, list[str]]] = [(time.monotonic(), [])]  # the holders from each time on
        threading.Thread(target=self._observe, daemon=True).start()

    def now(self) -> list[str]:
        found = [host for host in self._hosts if self._has_address(host)]
        # A move between two readings is no overlap.
        return [host.name for host in found if len(found) == 1 or self._has_address(host)]

    def _has_address(self, host: Host) -> bool:
        try:
            return f"-- {self._address}\n" in Path(host.path("/")).with_name("net").joinpath("fib_trie").read_text()
        except OSError:  # the host is off
            return False

    def _observe(self) -> None:
        while True:
            if (holders := self.now()) != self.changes[-1][1]:
                self.changes.append((time.monotonic(), holders))
            time.sleep(POLL_INTERVAL)

    def check(self) -> None:
        assert all(len(holders) <= 1 for _, holders in self.changes), f"{self._address} had two holders: {self.changes}"
