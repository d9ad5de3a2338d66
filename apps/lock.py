"""Excludes other deployments, from this workstation and from others.

A host's lock is a lease: it outlasts a connection that the switch breaks, but not a workstation that has disappeared. A
deployment that has lost a lock never gets it back, because its plan may be outdated.
"""

import contextlib
import fcntl
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path

from remote import Failure, Host, Unreachable, script_file

FILE = "/run/blixard-deploy.lock"
LEASE_SECONDS = 60


def boot_id() -> str:
    """Returns a value that no other workstation has."""
    if sys.platform == "darwin":
        return subprocess.check_output(["/usr/sbin/sysctl", "-n", "kern.bootsessionuuid"], text=True).strip()
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


class Locks:
    def __init__(self, flake: Path = Path()) -> None:
        self._flake = os.open(flake, os.O_RDONLY)
        directory = os.fstat(self._flake)
        # Only one process can lock this directory, so it can take the leases of a killed predecessor at once.
        self._owner = f"{boot_id()}-{directory.st_dev}-{directory.st_ino}"
        self._description = f"process {os.getpid()} on {socket.gethostname()}"
        self._closed = threading.Event()
        self._holders: list[threading.Thread] = []

    def lock_flake(self) -> None:
        """Excludes other deployments from this directory. It must precede `acquire`."""
        try:
            fcntl.flock(self._flake, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Failure("another deployment of this flake is running", "wait for it to finish") from None

    def acquire(self, host: Host) -> None:
        self._require(host, "acquire")
        holder = threading.Thread(target=self._hold, args=[host], daemon=True)
        holder.start()
        self._holders.append(holder)

    def check(self, host: Host) -> None:
        """Fails unless this deployment has held the host's lock ever since `acquire`."""
        self._require(host, "renew")

    def close(self) -> None:
        self._closed.set()
        for holder in self._holders:
            holder.join()
        os.close(self._flake)

    def _require(self, host: Host, action: str) -> None:
        try:
            host.run(f"{action} its deployment lock", self._script(action))
        except Unreachable:
            raise
        except Failure as failure:
            raise Failure(failure.message, "deploy again once no other deployment is running; "
                                           f"the lock of a killed one expires after {LEASE_SECONDS} s") from None

    def _hold(self, host: Host) -> None:
        """Renews a lease until `close`. It never logs in, which could prompt the user."""
        action = "renew"
        while action == "renew":
            action = "release" if self._closed.wait(LEASE_SECONDS / 4) else "renew"
            with contextlib.suppress(Failure):
                host.run(f"{action} its deployment lock", self._script(action), may_log_in=False)

    def _script(self, action: str) -> str:
        return script_file("lock.sh", action, FILE, str(LEASE_SECONDS), self._owner, self._description)
