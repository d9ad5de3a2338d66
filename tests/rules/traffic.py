"""Sends frames and opens connections between namespaces, and reports what became of them."""

import contextlib
import errno
import functools
import itertools
import socket
from enum import Enum, auto

from namespaces import Namespace, settle
from networking.frames import ALL_PROTOCOLS

MARK = b"frame:"
# A port that is used again could match an earlier flow.
CLIENT_PORTS = itertools.count(20000)


class Peer(Namespace):
    """A guest or another machine, with the link eth0."""

    def __init__(self, resources: contextlib.ExitStack, mac: str, ip: str) -> None:
        super().__init__(resources)
        self.mac = mac
        self.ip = ip


def received(listener: socket.socket) -> list[bytes]:
    """Returns all that has arrived once nothing is in flight."""
    settle()
    messages = []
    with contextlib.suppress(BlockingIOError):
        while message := listener.recv(2000):
            messages.append(message)
    return messages


def capture(peer: Peer) -> socket.socket:
    return peer.open_socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_PROTOCOLS))


def delivered(sender: Peer, receiver: Peer, frames: dict[str, bytes]) -> set[str]:
    """Sends the frames to the receiver's MAC address, and returns the names of those that arrive."""
    listener = capture(receiver)
    out = sender.open_socket(socket.AF_PACKET, socket.SOCK_RAW)
    for name, frame in frames.items():
        out.sendto(bytes.fromhex(receiver.mac.replace(":", "")) + frame[6:] + MARK + name.encode(), ("eth0", 0))
    return {frame.partition(MARK)[2].decode() for frame in received(listener) if MARK in frame}


class Outcome(Enum):
    ARRIVED = auto()
    REFUSED = auto()
    DROPPED = auto()


class Flow:
    """A TCP connection or a UDP request to `target`, for which the `servers` listen on `port` or else the target's."""

    def __init__(self, kind: int, client: Namespace, target: tuple[str, int], *servers: Namespace,
                 port: int = 0, source_ip: str = "", source_port: int = 0, user: int = 0) -> None:
        self.server: Namespace | None = None
        # The client's address as the server sees it.
        self.seen_ip: str | None = None
        listeners = {server: _bind(server, kind, ("", port or target[1])) for server in servers}
        if kind == socket.SOCK_STREAM:
            for listener in listeners.values():
                listener.listen()
        self.client_end = _bind(client, kind, (source_ip, source_port or next(CLIENT_PORTS)), user)
        error = self.client_end.connect_ex(target)
        assert error in (0, errno.EINPROGRESS, errno.ECONNREFUSED), errno.errorcode[error]
        if kind == socket.SOCK_DGRAM:
            self.client_end.send(b"request")
        settle()
        for server, listener in listeners.items():
            try:
                self._accept(server, listener)
            except BlockingIOError:
                listener.close()
        self.outcome = Outcome.ARRIVED
        if self.server is None:
            is_refused = error == errno.ECONNREFUSED or self.client_end.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            self.outcome = Outcome.REFUSED if is_refused else Outcome.DROPPED
            self.client_end.close()

    def _accept(self, server: Namespace, listener: socket.socket) -> None:
        if listener.type == socket.SOCK_STREAM:
            connection, address = listener.accept()
            listener.close()
            self.server_end = server.resources.enter_context(connection)
            self.server_end.setblocking(False)
        else:
            _, address = listener.recvfrom(100)
            listener.connect(address)
            self.server_end = listener
        self.server = server
        self.seen_ip = address[0]

    def works(self) -> bool:
        """Returns whether data passes to the client, and then to the server."""
        if self.server is None:
            return False
        return _carries(self.server_end, self.client_end) and _carries(self.client_end, self.server_end)


def _carries(sender: socket.socket, receiver: socket.socket) -> bool:
    sender.send(b"data")
    return received(receiver) == [b"data"]


def _bind(namespace: Namespace, kind: int, address: tuple[str, int], user: int = 0) -> socket.socket:
    end = namespace.open_socket(socket.AF_INET, kind, user=user)
    end.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if kind == socket.SOCK_STREAM:
        # No segment may wait for a timer.
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
    end.bind(address)
    return end


tcp = functools.partial(Flow, socket.SOCK_STREAM)
udp = functools.partial(Flow, socket.SOCK_DGRAM)
