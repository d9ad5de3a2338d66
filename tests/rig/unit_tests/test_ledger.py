"""Tests that the ledger detects lost and damaged records."""

import errno
import socket
import struct
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace
from typing import cast

from guests.ledger_records import BATCH, DAMAGED, SLOTS, Records, slot_of
from host import Host
from ledger import Ledger


def write(records: Records, disk: list[int], batches: int) -> None:
    for _ in range(batches):
        batch = records.issue()
        for number in batch:
            disk[slot_of(number)] = number
        records.acknowledge(batch)


class ExpectedContents(unittest.TestCase):
    def setUp(self) -> None:
        self.records, self.disk = Records(), [0] * SLOTS
        write(self.records, self.disk, 10)

    def test_any_missing_or_damaged_record_is_found(self) -> None:
        self.assertIsNone(self.records.compare(self.disk))
        for number, found, text in [(3, 0, "nothing instead of record 3"), (40, DAMAGED, "damaged data instead of")]:
            disk = self.disk.copy()
            disk[slot_of(number)] = found
            self.assertIn(text, self.records.compare(disk) or "")

    def test_a_lost_overwrite_is_found(self) -> None:
        write(self.records, self.disk, SLOTS // BATCH)
        self.assertIsNone(self.records.compare(self.disk))
        self.disk[slot_of(1)] = 1
        self.assertIn(f"record 1 instead of record {SLOTS + 1}", self.records.compare(self.disk) or "")

    def test_an_interrupted_write_may_be_lost_until_it_was_read_and_flushed(self) -> None:
        number = self.records.issue()[0]
        self.assertIsNone(self.records.compare(self.disk))
        self.disk[slot_of(number)] = number
        self.assertIsNone(self.records.compare(self.disk))
        write(self.records, self.disk, 1)
        self.disk[slot_of(number)] = 0
        self.assertIn(f"instead of record {number}", self.records.compare(self.disk) or "")

    def test_an_older_copy_must_have_no_gap_and_be_no_older_than_its_mark(self) -> None:
        too_old = self.disk.copy()
        write(self.records, self.disk, 1)
        mark = self.records.copy()
        write(self.records, self.disk, 2)
        older = self.disk.copy()
        write(self.records, self.disk, 5)
        for disk, missing, is_valid in [(older, 51, True), (older, 47, False), (too_old, 0, False)]:
            found = [0 if number == missing else number for number in disk]
            rewound = self.records.rewound(mark, max(found))
            self.assertEqual(rewound.compare(found) is None, is_valid, missing)
            self.assertEqual(rewound.issued, self.records.issued)


class Guests(unittest.TestCase):
    def setUp(self) -> None:
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.directory / "lives").mkdir()
        self.ledger = Ledger([cast(Host, SimpleNamespace(name="alpha", directory=self.directory))], "ledger-0")

    def connect(self) -> socket.socket:
        guest = self.enterContext(socket.socket(socket.AF_UNIX))
        guest.connect(str(self.directory / "lives/ledger-0.ledger"))
        return guest

    def receive_one_batch(self) -> socket.socket:
        guest = self.connect()
        guest.sendall(bytes(4 * SLOTS))
        guest.recv(8 * BATCH, socket.MSG_WAITALL)
        return guest

    def write_one_batch(self, result: int) -> socket.socket:
        guest = self.receive_one_batch()
        guest.sendall(struct.pack("<I", result))
        return guest

    def test_two_writers_are_a_fault(self) -> None:
        first = self.receive_one_batch()
        self.receive_one_batch()
        first.sendall(struct.pack("<I", 0))
        self.assertRaisesRegex(AssertionError, "two writers", self.ledger.wait_for_writes)

    def test_a_failed_write_is_a_fault(self) -> None:
        self.write_one_batch(errno.EIO)
        self.assertRaisesRegex(AssertionError, "Input/output error", self.ledger.wait_for_writes)

    def test_an_acknowledgement_just_before_an_exit_counts(self) -> None:
        self.write_one_batch(0).close()
        self.connect().sendall(bytes(4 * SLOTS))
        self.assertRaisesRegex(AssertionError, "nothing instead of record 1", self.ledger.wait_for_writes)
