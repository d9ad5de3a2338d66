"""Power failures that lose unflushed data. `Machine.crash` only kills processes, so the page cache survives it.

A host's data directory becomes an ext4 file system on a loop device. At a power failure, the file system is shut down
without a flush, and mounted again, which replays its journal. The loop device has no write cache of its own, and sectors
are not torn. The kernel releases the device together with the rig's mount namespace, however the rig ends.
"""

import fcntl
import os
import struct
import time
from collections.abc import Iterable

from host import Host
from network import run

DATA_DIR = "/var/lib/blixard"
DISK_SIZE = "1G"
RELEASE_TIMEOUT = 30
FS_IOC_SHUTDOWN = 0x8004587D
NOLOGFLUSH = 2


class Power:
    """The power supply of some hosts. Create it before they boot."""

    def __init__(self, hosts: Iterable[Host]) -> None:
        self._disks = {host.name: _Disk(host) for host in hosts}

    def cut(self, *hosts: Host) -> None:
        """Cuts the power of these hosts at the same moment. Their peers receive nothing, not even a TCP reset."""
        # No process may react to the errors of its disk, or to the failure of another of these hosts.
        for host in hosts:
            host.pause()
        for host in hosts:
            host.network.carrier(host.name, False)
            self._disks[host.name].shut_down()
        for host in hosts:
            host.pull_plug()
            self._disks[host.name].remount()


class _Disk:
    def __init__(self, host: Host) -> None:
        assert not host.is_running(), f"{host.name} has already booted"
        self._image, self._directory = host.directory / "data.ext4", host.directory / "data"
        run("mkfs.ext4", "-q", "-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=1", str(self._image), DISK_SIZE)
        self._mount()
        (self._directory / "lost+found").rmdir()
        run("sync", "--file-system", str(self._directory))
        host.writable_binds.append((self._directory, DATA_DIR))

    def _mount(self) -> None:
        self._directory.mkdir()
        run("mount", "-t", "ext4", "-o", "loop", str(self._image), str(self._directory))

    def shut_down(self) -> None:
        directory = os.open(self._directory, os.O_RDONLY)
        try:
            fcntl.ioctl(directory, FS_IOC_SHUTDOWN, struct.pack("I", NOLOGFLUSH))
        finally:
            os.close(directory)

    def remount(self) -> None:
        run("umount", "--lazy", str(self._directory))
        # Hosts that booted later have copies of the mount, which the removal of the mount point detaches.
        self._directory.rmdir()
        # Until the device is released, a mount would reuse the old file system and its page cache.
        deadline = time.monotonic() + RELEASE_TIMEOUT
        while device := run("losetup", "--associated", str(self._image)):
            assert time.monotonic() < deadline, f"waited {RELEASE_TIMEOUT} s for the release of {device}"
            time.sleep(0.01)
        self._mount()
