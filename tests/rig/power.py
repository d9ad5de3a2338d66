"""Power failures that lose unflushed data. `Machine.crash` only kills processes, so the page cache survives it.

A host's data directory becomes an ext4 file system on a loop device. At a power failure, the file system is shut down
without a flush, and mounted again, which replays its journal. The loop device has no write cache of its own, and sectors
are not torn. The kernel releases the device together with the rig's mount namespace, however the rig ends.
"""

import fcntl
import os
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from host import Host
from network import run

DATA_DIR = "/var/lib/blixard"
DISK_SIZE = "1G"
RELEASE_TIMEOUT = 30
FS_IOC_SHUTDOWN = 0x8004587D
NOLOGFLUSH = 2
FIFREEZE = 0xC0045877
FITHAW = 0xC0045878


class Power:
    """The power supply of some hosts. Create it before they boot."""

    def __init__(self, hosts: Iterable[Host]) -> None:
        self._disks = {host.name: Disk(host, DATA_DIR) for host in hosts}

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

    def snapshot(self, host: Host, directory: str) -> Callable[[], None]:
        """Takes a snapshot of a directory below the data directory. The result restores it, while the host is off."""
        return self._disks[host.name].snapshot(directory)


class Disk:
    """A file system that a host has at `mount_point`, and that can fail. Create it before the host boots."""

    def __init__(self, host: Host, mount_point: str) -> None:
        assert not host.is_running(), f"{host.name} has already booted"
        self._image, self._directory = host.directory / "data.ext4", host.directory / "data"
        run("mkfs.ext4", "-q", "-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=1", str(self._image), DISK_SIZE)
        self._mount()
        (self._directory / "lost+found").rmdir()
        run("sync", "--file-system", str(self._directory))
        host.writable_binds.append((self._directory, mount_point))

    def _mount(self) -> None:
        self._directory.mkdir()
        run("mount", "-t", "ext4", "-o", "loop", str(self._image), str(self._directory))

    def shut_down(self) -> None:
        """Makes all reads and writes fail."""
        self._control(FS_IOC_SHUTDOWN, NOLOGFLUSH)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Makes all writes hang."""
        self._control(FIFREEZE, 0)
        try:
            yield
        finally:
            self._control(FITHAW, 0)

    def snapshot(self, directory: str) -> Callable[[], None]:
        """Copies a directory at one moment. The result writes it back in place, so that each file keeps its identity."""
        live = self._directory / directory
        saved = self._image.with_name("snapshot")
        run("rm", "-rf", str(saved))
        with self.frozen():
            run("cp", "--archive", str(live), str(saved))

        def restore() -> None:
            run("cp", "--archive", "--no-target-directory", str(saved), str(live))
            run("sync", "--file-system", str(live))

        return restore

    def _control(self, request: int, argument: int) -> None:
        directory = os.open(self._directory, os.O_RDONLY)
        try:
            fcntl.ioctl(directory, request, struct.pack("I", argument))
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
