"""Sees from outside the hosts when each hypervisor executes: no instance may execute in two of them.

Before its guest starts, each hypervisor connects a monitor to this observer's socket for its instance and host. The
connection lasts exactly as long as the process, whatever becomes of systemd, the agent, the fence and the network. The
observer keeps sending requests. A suspended hypervisor has one waiting, and responds as soon as it executes again. A guest
that no runner has started is not seen.

All times are the machine's CLOCK_BOOTTIME when the observer noticed, which is some milliseconds late at most.
"""

import os
import selectors
import socket
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from host import Host

LIVES = "/opt/rig/lives"  # in every host: a socket per instance
PROBE = b"{}\n"  # QEMU responds with an error
PROBE_INTERVAL = 0.2
SILENCE = 1  # seconds without a response, after which `executing` omits a hypervisor


def now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@dataclass
class Life:
    """One process of a hypervisor."""

    instance: str
    host: str
    begin: float
    end: float | None = None  # it lives
    executed: float | None = None  # when it last did; None if only its lifetime is known

    def overlap(self, other: "Life") -> float:
        """For how many seconds both executed; below 0: for how many neither did in between."""
        earlier, _ = sorted((self, other), key=lambda life: life.begin)
        if earlier.executed is not None:
            return earlier.executed - max(self.begin, other.begin)
        ends = [life.end for life in (self, other) if life.end is not None]
        return min(ends, default=float("inf")) - max(self.begin, other.begin)


def overlaps(lives: list[Life]) -> list[tuple[Life, Life]]:
    """Every two lives of one instance that were at once, the earlier one first."""
    return [(earlier, later) for number, later in enumerate(lives) for earlier in lives[:number]
            if earlier.instance == later.instance and earlier.overlap(later) > 0]


class Observer:
    """What it has seen is in `lives`, in the order in which they began."""

    def __init__(self, hosts: Iterable[Host], instances: Iterable[str]) -> None:
        self.lives: list[Life] = []
        self._forgotten = 0
        self._answered: set[socket.socket] = set()
        self._began = now()
        self._events = selectors.DefaultSelector()
        names = sorted(instances)
        for host in hosts:
            sockets = host.directory / "lives"
            sockets.mkdir()
            for instance in names:
                self._listen(sockets / instance, instance, host.name)
            host.binds.append((sockets, LIVES))
        threading.Thread(target=self._observe, daemon=True).start()

    def _listen(self, at: Path, instance: str, host: str) -> None:
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(str(at))
        at.chmod(0o666)  # the hypervisor's user is not root
        listener.listen()
        self._events.register(listener, selectors.EVENT_READ, (instance, host))

    def _observe(self) -> None:
        os.setpriority(os.PRIO_PROCESS, 0, -20)  # of this thread alone
        probed = 0.0
        while True:
            # What ended comes first: what began only because of that is never taken for an overlap.
            for key, _ in sorted(self._events.select(PROBE_INTERVAL), key=lambda event: not isinstance(event[0].data, Life)):
                connection = key.fileobj
                assert isinstance(connection, socket.socket)
                if isinstance(key.data, Life):
                    self._receive(connection, key.data)
                    continue
                begin = now()
                life = Life(*key.data, begin=begin, executed=begin)
                self.lives.append(life)
                connection = connection.accept()[0]
                self._events.register(connection, selectors.EVENT_READ, life)
                self._answered.add(connection)
                probed = 0.0  # an earlier life must not execute from now on
            if now() - probed >= PROBE_INTERVAL:
                probed = now()
                while self._answered:
                    with suppress(OSError):  # it has just exited
                        self._answered.pop().send(PROBE)

    def _receive(self, connection: socket.socket, life: Life) -> None:
        with suppress(ConnectionResetError):  # it has exited with an unread request
            if connection.recv(1 << 16):
                life.executed = now()
                self._answered.add(connection)
                return
        life.end = now()
        self._answered.discard(connection)
        self._events.unregister(connection)
        connection.close()

    def executing(self, instance: str) -> list[str]:
        """Returns the hosts on which it has just executed."""
        recent = [life for life in self.lives if life.end is None and now() - (life.executed or 0) < SILENCE]
        return [life.host for life in recent if life.instance == instance]

    def living(self, instance: str) -> list[str]:
        """The hosts on which its process exists now, even if suspended."""
        return [life.host for life in self.lives if life.instance == instance and life.end is None]

    def began(self, instance: str) -> float:
        """When its last life began."""
        return [life.begin for life in self.lives if life.instance == instance][-1]

    def overlaps(self) -> list[tuple[Life, Life]]:
        return overlaps(self.lives[self._forgotten:])

    def forget(self) -> None:
        """What began until now did no harm, whatever overlapped: a scenario has made it so."""
        self._forgotten = len(self.lives)

    def check(self) -> None:
        """Fails if an instance lived twice at once."""
        twice = [f"  {earlier.instance}: {self._describe(earlier)}, and {self._describe(later)}"
                 for earlier, later in self.overlaps()]
        assert not twice, "\n".join(["an instance lived twice at once:", *twice])

    def _describe(self, life: Life) -> str:
        until = "now" if life.end is None else f"{life.end - self._began:.3f} s"
        return f"on {life.host} from {life.begin - self._began:.3f} s until {until}"
