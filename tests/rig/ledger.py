"""Makes a guest write numbered records, and checks from outside the hosts that its disks keep every acknowledged one.

The hypervisor connects the guest's serial port to a socket of the rig, so no network fault affects the exchange:

    guest → rig   at its start, the number in every slot of its disks
    rig → guest   a batch of (slot, number)
    guest → rig   0 after it has written the batch and flushed both disks, or an errno

All values are 32 bits wide.
The guest's side is microvm/guest/records.c, and guests/ledger_records.py checks the contents.
"""

import os
import select
import socket
import struct
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from guests.ledger_records import DAMAGED, SLOTS, Records, slot_of
from host import Host
from observer import now
from store import address

# Seconds between batches, which leave CPU time for the hosts. The longer one applies while no scenario waits for writes.
INTERVAL, IDLE_INTERVAL = 0.02, 0.25
TIMEOUT = float(os.environ.get("BLIXARD_TEST_MAX_WAIT", "60"))

PORT, CONNECT_TIMEOUT = 7000, 1  # of a NetworkLedger


@dataclass
class Run:
    """One hypervisor process. Times are those of `observer.now`."""

    host: str
    connection: socket.socket
    first_write: float | None = None  # when its first batch was acknowledged
    acknowledged: int = 0  # number of records

    def is_alive(self) -> bool:
        """Returns whether the hypervisor has its end of the connection open."""
        poll = select.poll()
        poll.register(self.connection, select.POLLRDHUP)
        return not poll.poll(0)


class Ledger:
    """The client of one instance of a VM with the workload `ledger`. Create it before the instance starts."""

    def __init__(self, hosts: Iterable[Host], instance: str, is_always_busy: bool = False) -> None:
        """With `is_always_busy`, a fault at any moment is likely to interrupt a write."""
        self.instance = instance
        self.runs: list[Run] = []
        self.faults: list[str] = []
        self._records = Records()
        self._rewind: tuple[Records, int] | None = None
        self._is_rewind_optional = False
        self._longest_stall = 0.0
        self._changed = threading.Condition()  # guards all of the above
        self._is_always_busy, self._is_awaited = is_always_busy, threading.Event()
        self._begin(hosts)

    def _begin(self, hosts: Iterable[Host]) -> None:
        listeners = {}
        for host in hosts:
            path = host.directory / "lives" / f"{self.instance}.ledger"
            listener = socket.socket(socket.AF_UNIX)
            listener.bind(str(path))
            path.chmod(0o666)  # the hypervisor's user is not root
            listener.listen()
            listeners[listener] = host.name
        threading.Thread(target=self._accept, args=[listeners], daemon=True).start()

    @property
    def acknowledged(self) -> int:
        """The number of records that were acknowledged in all runs."""
        return sum(run.acknowledged for run in self.runs)

    def check(self) -> None:
        """Fails if a record was lost, a write failed, or the instance had two writers."""
        assert not self.faults, "\n  ".join([f"the ledger of {self.instance} is violated:", *self.faults])

    def wait_for_writes(self, on: Host | None = None, records: int = 16) -> Run:
        """Waits until one run, on this host if given, has written that many more records. Its disks were checked before."""
        self._is_awaited.set()
        try:
            return self._wait_for_writes(on, records)
        finally:
            self._is_awaited.clear()

    def _wait_for_writes(self, on: Host | None, records: int) -> Run:
        deadline = time.monotonic() + TIMEOUT
        with self._changed:
            before = [run.acknowledged for run in self.runs]
            while True:
                self.check()
                if self.runs and (on is None or self.runs[-1].host == on.name):
                    earlier = before[-1] if len(before) == len(self.runs) else 0
                    if self.runs[-1].acknowledged >= earlier + records:
                        return self.runs[-1]
                seen = [f"{run.acknowledged} records on {run.host}" for run in self.runs[-3:]]
                wanted = f"{self.instance} to write on {on.name if on else 'any host'}"
                assert self._changed.wait(deadline - time.monotonic()) and time.monotonic() < deadline, (
                    f"waited {TIMEOUT:.0f} s for {wanted}; its last runs wrote {seen}")

    def take_longest_stall(self) -> float:
        """Returns the seconds that the slowest acknowledged batch took since the previous call."""
        with self._changed:
            longest, self._longest_stall = self._longest_stall, 0.0
            return longest

    def mark(self) -> Records:
        """Returns the current point in time, for `expect_rewind`."""
        with self._changed:
            return self._records.copy()

    def expect_rewind(self, earliest: Records, latest: Records) -> None:
        """Requires the next run to find the disks as they were at a single point in time between two marks of one run."""
        with self._changed:
            self._rewind = earliest, latest.issued

    def allow_rewind(self, earliest: Records, latest: Records) -> None:
        """Like `expect_rewind`, for at most one run until `end_rewind`. A fault may keep a restore from taking effect."""
        with self._changed:
            self.expect_rewind(earliest, latest)
            self._is_rewind_optional = True

    def end_rewind(self) -> bool:
        """Returns whether the rewind has taken place."""
        with self._changed:
            is_rewound = self._rewind is None
            self._rewind, self._is_rewind_optional = None, False
            return is_rewound

    def _accept(self, listeners: dict[socket.socket, str]) -> None:
        serving: threading.Thread | None = None
        while True:
            for listener in select.select(list(listeners), [], [])[0]:
                run = Run(listeners[listener], listener.accept()[0])
                # A run that is still alive may be suspended. Its next acknowledgement is a fault.
                if serving and not self.runs[-1].is_alive():
                    serving.join()  # its last acknowledgement may be unread
                    self.runs[-1].connection.close()
                with self._changed:
                    self.runs.append(run)
                serving = threading.Thread(target=self._serve, args=[run], daemon=True)
                serving.start()

    def _serve(self, run: Run) -> None:
        with suppress(ConnectionError):  # the hypervisor has exited
            self._compare(run, _receive(run.connection, SLOTS))
            while not self.faults:
                self._write(run)
                time.sleep(INTERVAL)
                if not self._is_always_busy:
                    self._is_awaited.wait(IDLE_INTERVAL - INTERVAL)

    def _compare(self, run: Run, found: tuple[int, ...]) -> None:
        with self._changed:
            start = f"at start {len(self.runs)}, on {run.host}"
            if self._rewind and (not self._is_rewind_optional or self._records.compare(found)):
                (earliest, latest), self._rewind = self._rewind, None
                last = max(number for number in (0, *found) if number != DAMAGED)
                if last > latest:
                    self._fault(f"{start}: expected a copy with records up to {latest}, but found record {last}")
                    return
                self._records = self._records.rewound(earliest, last)
            if differences := self._records.compare(found):
                self._fault(f"{start}: {differences}")

    def _write(self, run: Run) -> None:
        with self._changed:
            batch = self._records.issue()
        sent = now()
        run.connection.sendall(b"".join(struct.pack("<II", slot_of(number), number) for number in batch))
        (error,) = _receive(run.connection, 1)
        if error:
            self._fault(f"on {run.host}, the write of record {batch[0]} failed: {os.strerror(error)}")
            return
        with self._changed:
            if run is not self.runs[-1]:
                self._fault(f"two writers: it started on {self.runs[-1].host} while it was running on {run.host}")
                return
            self._records.acknowledge(batch)
            self._longest_stall = max(self._longest_stall, now() - sent)
            run.first_write = run.first_write or now()
            run.acknowledged += len(batch)
            self._changed.notify_all()

    def _fault(self, text: str) -> None:
        with self._changed:
            self.faults.append(text)
            self._changed.notify_all()


class NetworkLedger(Ledger):
    """The client of a guest with the workload `mobileLedger`. A run is one TCP connection, which outlasts migrations.

    The rig must be attached to the network.
    """

    def _begin(self, hosts: Iterable[Host]) -> None:
        self._is_closed = False
        threading.Thread(target=self._connect, daemon=True).start()

    def close(self) -> None:
        """Leaves the guest's address to another ledger."""
        self._is_closed = True
        self.runs[-1].connection.shutdown(socket.SHUT_RDWR)

    def reconnect(self) -> None:
        """Starts a new run, for which the guest reads all records from its disks."""
        ended = self.runs[-1]
        ended.connection.shutdown(socket.SHUT_RDWR)
        while self.wait_for_writes() is ended:
            pass

    def _connect(self) -> None:
        while not self.faults and not self._is_closed:
            try:
                connection = socket.create_connection((address(self.instance), PORT), timeout=CONNECT_TIMEOUT)
            except OSError:
                time.sleep(INTERVAL)
                continue
            connection.settimeout(None)
            # A guest that has booted again resets the connection in response to a probe.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in {socket.TCP_KEEPIDLE: 1, socket.TCP_KEEPINTVL: 1, socket.TCP_KEEPCNT: 120}.items():
                connection.setsockopt(socket.IPPROTO_TCP, option, value)
            with self._changed:
                self.runs.append(Run("its host", connection))
            with connection, suppress(OSError):  # its address may have become unreachable
                self._serve(self.runs[-1])


def _receive(connection: socket.socket, count: int) -> tuple[int, ...]:
    layout, data = struct.Struct(f"<{count}I"), b""
    while len(data) < layout.size:
        if not (received := connection.recv(layout.size - len(data))):
            raise ConnectionResetError
        data += received
    return layout.unpack(data)
