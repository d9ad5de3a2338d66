"""Network namespaces without names, which end with this process."""

import contextlib
import ctypes
import functools
import json
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

LIBC = ctypes.CDLL(None, use_errno=True)
CLONE_NEWNET = 0x40000000
CURRENT = Path("/proc/thread-self/ns/net")
TIMEOUT_SECONDS = 60
# More than the links that any exchange crosses, including ARP and responses.
MAX_HOPS = 64


def _check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), f"cannot change the network namespace: {os.strerror(ctypes.get_errno())}")


@functools.cache
def isolate() -> None:
    """Leaves the machine's network, and stays on one CPU for `settle`."""
    _check(LIBC.unshare(CLONE_NEWNET))
    os.sched_setaffinity(0, {LIBC.sched_getcpu()})
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def settle() -> None:
    """Returns when every packet in flight, and every response of the kernel, has arrived or was dropped.

    All veth and loopback links share one queue per CPU. So each pass of a sentinel moves all packets by at least one link.
    """
    with socket.socket(type=socket.SOCK_DGRAM) as sentinel:
        sentinel.settimeout(TIMEOUT_SECONDS)
        sentinel.bind(("127.0.0.1", 0))
        for _ in range(MAX_HOPS):
            sentinel.sendto(b".", sentinel.getsockname())
            sentinel.recv(1)


@contextlib.contextmanager
def _returning() -> Iterator[None]:
    with CURRENT.open() as previous:
        try:
            yield
        finally:
            _check(LIBC.setns(previous.fileno(), CLONE_NEWNET))


class Namespace:
    """A namespace that `resources` closes, together with its sockets."""

    def __init__(self, resources: contextlib.ExitStack) -> None:
        self.resources = resources
        with _returning():
            _check(LIBC.unshare(CLONE_NEWNET))
            self._descriptor = resources.enter_context(CURRENT.open()).fileno()
        self.path = f"/proc/{os.getpid()}/fd/{self._descriptor}"
        # Only the rules may drop packets, whatever the namespace has inherited from the machine.
        for name in ("ip_forward", "icmp_ratemask", "conf/all/rp_filter", "conf/default/rp_filter"):
            self.sysctl(f"ipv4/{name}", 0)
        self.sysctl("ipv6/conf/default/addr_gen_mode", 1)
        with contextlib.suppress(FileNotFoundError):
            for family in ("arp", "ip", "ip6"):
                self.sysctl(f"bridge/bridge-nf-call-{family}tables", 0)

    @contextlib.contextmanager
    def _entered(self) -> Iterator[None]:
        with _returning():
            _check(LIBC.setns(self._descriptor, CLONE_NEWNET))
            yield

    def sysctl(self, name: str, value: int) -> None:
        with self._entered():
            Path("/proc/sys/net", name).write_text(str(value))

    def run(self, *command: str, stdin: str = "") -> str:
        with self._entered():
            result = subprocess.run(command, input=stdin, text=True, capture_output=True)
        assert result.returncode == 0, f"{command}: {result.stderr}"
        return result.stdout

    def configure(self, *commands: str) -> None:
        self.run("ip", "-batch", "-", stdin="\n".join(commands))

    def wait_for_links(self) -> None:
        """Waits until the kernel has noticed each link's carrier. It drops packets before that."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            links = json.loads(self.run("ip", "-json", "link", "show", "up"))
            down = [link["ifname"] for link in links if link.get("operstate", "UP") != "UP" and link["ifname"] != "lo"]
            if not down:
                return
            assert time.monotonic() < deadline, f"still down: {down}"
            # A query by name spares the kernel's delay of up to a second.
            self.configure(*(f"link show dev {name}" for name in down))

    def open_socket(self, family: int, kind: int, protocol: int = 0, user: int = 0) -> socket.socket:
        """Returns a socket that does not block."""
        with self._entered():
            os.seteuid(user)
            try:
                return self.resources.enter_context(socket.socket(family, kind | socket.SOCK_NONBLOCK, protocol))
            finally:
                os.seteuid(0)
