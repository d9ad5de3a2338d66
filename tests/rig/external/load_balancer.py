"""A client of a replicated VM that behaves like a load balancer, and distinguishes a lost request from a slow one.

No short timeout can tell them apart on a busy machine, and a long one alone would hide an outage: TCP retransmits its SYN
until the replica is back. So each connection attempt sends exactly one SYN and then waits. A slow replica responds late; a
replica that was down never responds.
"""

import asyncio
import itertools
import os
import socket
import threading
import time
from collections import Counter

from network import BRIDGE, run
from store import address, mac

HEDGE_DELAY = 0.25  # seconds until the next replica gets the request as well; earlier attempts stay open
REQUEST_TIMEOUT = float(os.environ.get("BLIXARD_TEST_MAX_WAIT", "60"))
MARK = 0xB1  # on this client's packets
# A retransmitted SYN has the sequence number of the first. The kernel gives up retransmitting after 127 seconds.
DROP_RETRANSMITTED_SYNS = f"""
    table ip load {{
        set sent {{ typeof tcp sequence; flags dynamic; timeout 130s; }}
        chain output {{ type filter hook output priority 0; }}
    }}
    flush chain ip load output
    add rule ip load output meta mark {MARK} tcp flags == syn tcp sequence @sent drop
    add rule ip load output meta mark {MARK} tcp flags == syn add @sent {{ tcp sequence }}
"""


class Load(threading.Thread):
    """Sends one request after another, to each replica in turn, until `end` is called. Requires `network.attach_rig()`."""

    def __init__(self, instances: list[str], interval: float = 0, timeout: float = REQUEST_TIMEOUT, port: int = 80) -> None:
        super().__init__(daemon=True)
        self.instances, self._interval, self._timeout = instances, interval, timeout
        self._port = port
        self.answered = 0
        self.failed_over = Counter[str]()  # per replica: the requests that went to it first and that another served
        self.lost: list[float] = []  # when each lost request was sent, by time.monotonic()
        self._over = threading.Event()
        run("nft", "-f", "-", text=DROP_RETRANSMITTED_SYNS)
        # ARP has a timeout of its own, and would hold a SYN back until the replica returns.
        for instance in instances:
            run("ip", "neighbour", "replace", address(instance), "lladdr", mac(instance), "dev", BRIDGE, "nud", "permanent")

    def run(self) -> None:
        for turn in itertools.cycle(range(len(self.instances))):
            if self._over.wait(self._interval):
                return
            first, *others = self.instances[turn:] + self.instances[:turn]
            sent = time.monotonic()
            # The first replica is tried again last: it may have returned just before the next one was stopped.
            served_by = asyncio.run(self._request([first, *others, first]))
            if served_by is None:
                self.lost.append(sent)
                continue
            self.answered += 1
            self.failed_over[first] += served_by != first

    async def _request(self, order: list[str]) -> str | None:
        """Returns the replica that responds first, or None if none does."""
        pending: set[asyncio.Task[str | None]] = set()
        for number, instance in enumerate(order, 1):
            pending.add(asyncio.create_task(self._attempt(instance)))
            timeout = self._timeout if number == len(order) else HEDGE_DELAY
            while pending:
                done, pending = await asyncio.wait(pending, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    break
                if served_by := next(filter(None, (task.result() for task in done)), None):
                    return served_by
        return None

    async def _attempt(self, instance: str) -> str | None:
        """Returns `instance` if it responds, or None if it refuses the connection or closes it early."""
        loop, response = asyncio.get_running_loop(), b""
        with socket.socket() as connection:
            connection.setblocking(False)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, MARK)
            try:
                await loop.sock_connect(connection, (address(instance), self._port))
                await loop.sock_sendall(connection, b"GET / HTTP/1.0\r\n\r\n")
                while f"{instance} answers".encode() not in response:
                    if not (received := await loop.sock_recv(connection, 4096)):
                        return None
                    response += received
            except OSError:
                return None
        return instance

    def end(self) -> None:
        """Stops after the current request."""
        self._over.set()
        self.join()
