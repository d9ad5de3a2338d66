"""The contents that a ledger guest's disks must have. See ../ledger.py.

Records are numbered from 1, and no number is used twice. They are written in batches. Invariants:

1. A slot contains the last acknowledged record that was written to it, or a later one whose write was interrupted.
2. An interrupted write is decided once the guest has read its slot and then flushed: from then on, the slot must not change.
"""

import copy
from collections.abc import Sequence
from dataclasses import dataclass, field

# As in microvm/guest/records.c.
SLOTS = 32768
BATCH = 4
DAMAGED = 0xFFFFFFFF

STRIDE = 4099  # odd, so that every slot is used, and each batch goes to both disks
SHOWN_FAULTS = 8


def slot_of(number: int) -> int:
    """Returns the slot of a record. Consecutive records are far apart, and a record replaces the one that is SLOTS older."""
    return number * STRIDE % SLOTS


def batch_of(number: int) -> range:
    """Returns the records that are written together with this one."""
    first = number - (number - 1) % BATCH
    return range(first, first + BATCH)


@dataclass
class Records:
    """The expected contents of all slots. An empty slot contains 0."""

    issued: int = 0  # the last record that was sent to a guest
    acknowledged: int = 0  # the last record that a guest reported as flushed
    _durable: list[int] = field(default_factory=lambda: [0] * SLOTS)
    _interrupted: dict[int, set[int]] = field(default_factory=dict)  # slot → the records that it may contain instead
    _read: dict[int, int] = field(default_factory=dict)  # what the current guest found in these slots

    def issue(self) -> range:
        """Returns the next batch, which may reach the disks from now on."""
        batch = batch_of(self.issued + 1)
        self.issued = batch[-1]
        for number in batch:
            self._interrupted.setdefault(slot_of(number), set()).add(number)
        return batch

    def acknowledge(self, batch: range) -> None:
        """Records that a batch was written, and that both disks were then flushed."""
        for slot, number in (self._read | {slot_of(number): number for number in batch}).items():
            self._durable[slot] = number
            self._interrupted.pop(slot, None)
        self._read = {}
        self.acknowledged = batch[-1]

    def compare(self, found: Sequence[int]) -> str | None:
        """Compares what a guest has read at its start with the expected contents. Describes the differences, if any."""
        self._read = {slot: found[slot] for slot in self._interrupted}
        wrong = [slot for slot, (number, expected) in enumerate(zip(found, self._durable, strict=True))
                 if number != expected and number not in self._interrupted.get(slot, ())]
        if not wrong:
            return None
        wrong.sort(key=lambda slot: self._durable[slot])
        shown = [f"slot {slot} has {_name(found[slot])} instead of {_name(self._durable[slot])}" for slot in wrong]
        summary = f"{len(wrong)} slots are wrong, with records up to {self.acknowledged} acknowledged"
        return f"{summary}: {'; '.join(shown[:SHOWN_FAULTS])}"

    def copy(self) -> "Records":
        """Returns the current expectation, to which `rewound` can return."""
        return copy.deepcopy(self)

    def rewound(self, earlier: "Records", last: int) -> "Records":
        """Returns the expectation for a point-in-time copy whose newest record is `last`.

        The copy must be at least as new as `earlier`, and made while the same guest was running.
        """
        past = earlier.copy()
        if past.issued > past.acknowledged and last > past.issued:
            past.acknowledge(batch_of(past.issued))
        while past.issued < last:
            batch = past.issue()
            if last not in batch:
                past.acknowledge(batch)
        past.issued = self.issued
        return past


def _name(number: int) -> str:
    return {0: "nothing", DAMAGED: "damaged data"}.get(number, f"record {number}")
