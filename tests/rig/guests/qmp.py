"""A client of QEMU's monitor, for guests that a measurement drives or observes."""

import json
import socket
import time
from typing import Any

TIMEOUT = 120
POLL_INTERVAL = 0.005


class Monitor:
    def __init__(self, path: str) -> None:
        """Waits until QEMU listens at `path`."""
        self._socket, deadline = socket.socket(socket.AF_UNIX), time.monotonic() + TIMEOUT
        while self._socket.connect_ex(path):
            assert time.monotonic() < deadline, f"QEMU does not listen at {path}"
            time.sleep(POLL_INTERVAL)
        self._socket.settimeout(TIMEOUT)
        self._lines = self._socket.makefile()
        self._events: dict[str, float] = {}
        self.execute("qmp_capabilities")

    def execute(self, command: str, arguments: dict[str, Any] | None = None) -> None:
        self._socket.sendall(json.dumps({"execute": command, "arguments": arguments or {}}).encode())
        while "return" not in (message := self._read()):
            assert "error" not in message, f"{command}: {message['error']}"

    def wait_for_event(self, name: str) -> float:
        """Returns QEMU's timestamp of the next event of this name, in seconds."""
        while name not in self._events:
            self._read()
        return self._events.pop(name)

    def close(self) -> None:
        self._lines.close()
        self._socket.close()

    def _read(self) -> dict[str, Any]:
        message: dict[str, Any] = json.loads(self._lines.readline())
        if "event" in message:
            self._events[message["event"]] = message["timestamp"]["seconds"] + message["timestamp"]["microseconds"] / 1e6
        return message
