"""Sees from outside the hosts which hypervisor is executing a guest that can migrate.

During a migration such a guest has two hypervisors, so their lifetimes prove nothing. Instead the guest writes to a serial
port all the time, which each hypervisor connects to a socket of its own. Once a hypervisor has passed on a byte, no
earlier one may do so again.
"""

import select
import socket
import threading
from collections.abc import Iterable
from dataclasses import dataclass

from host import Host
from observer import now


@dataclass
class Run:
    """The time in which one hypervisor executed a guest."""

    host: str
    first: float
    last: float


class Pulses:
    def __init__(self, hosts: Iterable[Host], instances: Iterable[str]) -> None:
        """The hosts must have the directory of an `Observer`."""
        self.runs: dict[str, list[Run]] = {instance: [] for instance in instances}
        self._faults: list[str] = []
        self._listeners: dict[socket.socket, tuple[str, str]] = {}
        for host in hosts:
            for instance in self.runs:
                path = host.directory / "lives" / f"{instance}.pulse"
                listener = socket.socket(socket.AF_UNIX)
                listener.bind(str(path))
                path.chmod(0o666)  # the hypervisor's user is not root
                listener.listen()
                self._listeners[listener] = instance, host.name
        threading.Thread(target=self._observe, daemon=True).start()

    def check(self) -> None:
        """Fails if two hypervisors have executed one guest."""
        assert not self._faults, "\n  ".join(["a guest ran twice:", *self._faults[:10]])

    def _observe(self) -> None:
        # Oldest first, so that the last byte of a source is read before the first byte of its target.
        connections: dict[socket.socket, tuple[str, str, Run | None]] = {}
        while True:
            ready = select.select([*connections, *self._listeners], [], [])[0]
            for connection in [one for one in connections if one in ready]:
                instance, host, run = connections[connection]
                if connection.recv(1 << 16):
                    connections[connection] = instance, host, self._record(instance, host, run)
                else:
                    del connections[connection]
                    connection.close()
            for listener in self._listeners.keys() & ready:
                connections[listener.accept()[0]] = *self._listeners[listener], None

    def _record(self, instance: str, host: str, run: Run | None) -> Run:
        runs = self.runs[instance]
        if run is None:
            run = Run(host, now(), now())
            runs.append(run)
        elif run is not runs[-1]:
            self._faults.append(f"{instance} ran on {host} {now() - runs[-1].first:.3f} s after it began on {runs[-1].host}")
        run.last = now()
        return run
