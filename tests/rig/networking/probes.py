"""Tries many TCP connections and UDP exchanges between stand-in guests at once."""

import contextlib
import selectors
import socket
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from stand_ins import StandIn

KINDS = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}
TIMEOUT = 3.0
# How long unexpected results get after the last expected one.
GRACE = 0.2


class Probe(NamedTuple):
    client: str
    address: str
    protocol: str
    port: int


def _listen(guest: StandIn, kind: int, port: int) -> socket.socket:
    server = guest.open_socket(socket.AF_INET6, kind)
    server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    server.bind(("::", port))
    if kind == socket.SOCK_STREAM:
        server.listen()
    return server


def _send(guest: StandIn, probe: Probe, number: int) -> socket.socket:
    client = guest.open_socket(socket.AF_INET6 if ":" in probe.address else socket.AF_INET, KINDS[probe.protocol])
    client.setblocking(False)
    client.connect_ex((probe.address, probe.port))
    if probe.protocol == "udp":
        client.send(str(number).encode())
    return client


def mismatches(guests: Mapping[str, StandIn], ports: Iterable[int], probes: Sequence[Probe],
               expected: Collection[Probe]) -> list[str]:
    """Returns the `expected` probes that get no response, and all others that connect or arrive."""
    arrived, completed = set(), set()
    with contextlib.ExitStack() as sockets, selectors.DefaultSelector() as selector:
        for port in ports:
            for guest in guests.values():
                sockets.enter_context(_listen(guest, socket.SOCK_STREAM, port))
                selector.register(sockets.enter_context(_listen(guest, socket.SOCK_DGRAM, port)), selectors.EVENT_READ)
        for number, probe in enumerate(probes):
            event = selectors.EVENT_WRITE if probe.protocol == "tcp" else selectors.EVENT_READ
            selector.register(sockets.enter_context(_send(guests[probe.client], probe, number)), event, probe)
        deadline = time.monotonic() + TIMEOUT
        while events := selector.select(deadline - time.monotonic()):
            for key, _ in events:
                assert isinstance(key.fileobj, socket.socket)
                if key.data is None:
                    payload, client = key.fileobj.recvfrom(100)
                    arrived.add(probes[int(payload)])
                    key.fileobj.sendto(payload, client)
                    continue
                selector.unregister(key.fileobj)
                if not key.fileobj.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    completed.add(key.data)
            if completed.issuperset(expected):
                deadline = min(deadline, time.monotonic() + GRACE)
    return ([f"blocked: {probe}" for probe in expected if probe not in completed]
            + [f"passed: {probe}" for probe in arrived | completed if probe not in expected])
