"""Observes guests through the network, because the processes of a virtual host are invisible from outside.

A runner sends the UDP datagram `INSTANCE RUN 0` before it executes QEMU. Its guest then counts on, twice a second. No
partition separates a host from the rig. An overlap that is shorter than the interval can be missed.
"""

import socket
import threading

from network import PREFIX, RIG_NUMBER
from observer import Life, now, overlaps

RIG_ADDRESS = f"{PREFIX}{RIG_NUMBER}"
PORT = 7999


class Heartbeats:
    def __init__(self) -> None:
        self._runs: dict[str, Life] = {}
        self._seen: set[str] = set()
        self._repeated: list[str] = []

    def listen(self) -> None:
        """Records heartbeats in the background."""
        listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        listener.bind((RIG_ADDRESS, PORT))

        def receive() -> None:
            while True:
                for line in listener.recv(8192).decode().splitlines():
                    self.record(line, now())

        threading.Thread(target=receive, daemon=True).start()

    def record(self, heartbeat: str, at: float) -> None:
        instance, run, _count = heartbeat.split()
        host = run.rpartition("-")[0]
        self._runs.setdefault(run, Life(instance, host, begin=at)).end = at
        if heartbeat in self._seen:
            self._repeated.append(heartbeat)
        self._seen.add(heartbeat)

    def runs(self, instance: str) -> list[Life]:
        """Returns an instance's runs, oldest first. Each ends at its latest heartbeat, and outlasts live migrations."""
        return [life for life in list(self._runs.values()) if life.instance == instance]

    def check(self) -> None:
        """Fails if an instance has run twice at once."""
        twice = overlaps(list(self._runs.values()))
        assert not twice, f"two runs of an instance overlap: {twice}"
        assert not self._repeated, f"a guest ran on both sides of a migration: {self._repeated}"
