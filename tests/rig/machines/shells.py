"""Persistent shells that run commands in a host. A new process per command would use a sixth of the CPU time."""

import os
import select
import signal
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO

# Commands are NUL-terminated. `set -m` gives each its own process group; its changes to the shell do not persist.
SERVE = """set -m
while IFS= read -r -d '' command; do
  (set -euo pipefail; eval "$command") <&{0} >&{1} 2>&{2} {0}<&- {1}>&- {2}>&-
  echo $?
done"""
GRACE = 1.0  # seconds between the two signals that terminate a command
GONE = 137  # the exit status of a command whose host was powered off


class Shell:
    """One shell of a host."""

    def __init__(self, enter: list[str], join: Callable[[], None], *, has_terminal: bool) -> None:
        """`enter` is the prefix that runs a command in the host. A process that calls `join` stops with the host.

        With `has_terminal`, standard input is a terminal on which nobody types, as with the NixOS test driver.
        """
        self._inputs = os.openpty() if has_terminal else (os.open(os.devnull, os.O_RDONLY),)
        self._stdout, self._stderr = _buffer(), _buffer()
        streams = [self._inputs[-1], self._stdout.fileno(), self._stderr.fileno()]
        argv = [*enter, "SYSTEMD_PAGER=", "bash", "-c", SERVE.format(*streams)]
        self._process = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL,
                                         bufsize=0, pass_fds=streams, preexec_fn=join)

    def run(self, command: str, timeout: float | None) -> tuple[int, str, str] | None:
        """Returns the exit status (124 on timeout), standard output and standard error, or None if it cannot be killed."""
        for output in (self._stdout, self._stderr):
            output.seek(0)  # for the command, too
            output.truncate()
        assert self._process.stdin
        try:
            self._process.stdin.write(command.encode() + b"\0")
        except BrokenPipeError:
            return GONE, "", ""
        status = self._status(timeout)
        if status is None:
            status = self._end()
        return None if status is None else (status, _text(self._stdout), _text(self._stderr))

    def _end(self) -> int | None:
        """Terminates the running command."""
        for kind in (signal.SIGTERM, signal.SIGKILL):
            for process in _children(self._process.pid):
                with suppress(ProcessLookupError):  # the process has just exited
                    os.killpg(process, kind)
            if self._status(GRACE) is not None:
                return 124
        return None

    def _status(self, timeout: float | None) -> int | None:
        assert self._process.stdout
        if not select.select([self._process.stdout], [], [], timeout)[0]:
            return None
        return int(self._process.stdout.readline() or GONE)

    def close(self) -> None:
        """Makes the shell exit after its current command, if any."""
        for stream in (self._process.stdin, self._process.stdout, self._stdout, self._stderr):
            if stream:
                stream.close()
        for descriptor in self._inputs:
            os.close(descriptor)


def _buffer() -> IO[bytes]:
    return tempfile.TemporaryFile(buffering=0)  # noqa: SIM115 - the shell closes it


def _text(output: IO[bytes]) -> str:
    output.seek(0)
    return output.read().decode(errors="replace")


def _children(process: int) -> list[int]:
    """Returns a process's children. The kernel has no faster interface that is always available."""
    found = []
    for at in Path("/proc").glob("[0-9]*/stat"):
        try:
            parent = int(at.read_text().rpartition(")")[2].split()[1])
        except OSError:
            continue  # the process has just exited
        if parent == process:
            found.append(int(at.parent.name))
    return found
