"""The rig's power failure loses unflushed data, and its ledger notices a lost record."""

from ledger import Ledger
from power import Power

FILE = "/var/lib/blixard/probe"
IMAGE = "/var/lib/blixard/vms/ledger-0/disk1.img"
ATTEMPTS = 3  # any process on this machine can flush all file systems in between

power = Power([alpha])
ledger = Ledger([alpha], "ledger-0", is_always_busy=True)


def boot_ids():
    """Returns the kernel's boot ID, and the agent's own. A sandboxed service sees the machine's ID as the kernel's."""
    return {alpha.succeed(f"cat {file}") for file in ("/proc/sys/kernel/random/boot_id", "/run/blixard/boot.json")}


def contents_after_power_failure():
    alpha.succeed(f"echo flushed | dd of={FILE} conv=fsync", f"echo pending | dd of={FILE} conv=notrunc")
    power.cut(alpha)
    found = alpha.succeed(f"cat {FILE}").strip()
    assert found in ("flushed", "pending"), found
    return found


with subtest("a power failure loses an unflushed write, and keeps the flushed ones"):
    start_all()
    wait_for_cluster([alpha])
    first = ledger.wait_for_writes(records=200)
    first_boot = boot_ids()
    assert any(contents_after_power_failure() == "flushed" for _ in range(ATTEMPTS))
    assert ledger.wait_for_writes() is not first

with subtest("the host has new boot IDs"):
    assert first_boot.isdisjoint(boot_ids())

with subtest("the ledger notices a disk that lacks acknowledged records"):
    alpha.succeed(f"cp --sparse=always {IMAGE} /run/older.img")
    ledger.wait_for_writes()
    alpha.succeed("blixard vm stop ledger")
    wait_for_state(alpha, "ledger-0", "stopped")
    alpha.succeed(f"dd if=/run/older.img of={IMAGE} bs=1M count=8 conv=notrunc", "blixard vm start ledger", timeout=MAX_WAIT)
    [fault] = wait_for("the fault", lambda: ledger.faults, bool)
    assert "instead of record" in fault, fault
