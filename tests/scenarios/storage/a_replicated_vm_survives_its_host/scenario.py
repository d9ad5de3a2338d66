"""A VM with a second copy of its volumes keeps every record through maintenance, and waits if that copy is out of sync."""

import re

from ledger import Ledger
from power import Power

INSTANCE = "ledger-0"
STANDBY_IMAGE = f"/var/lib/blixard/vms/.standby/{INSTANCE}/images/disk1.img"
UNUSED_MIB = 100  # an offset that the guest never writes
VERIFY = "blixard volume verify ledger --standby"
MAX_STALL_SECONDS = 15  # the standby's timeout of 5 s, an election, and a busy machine

hosts = [gamma, alpha, beta]  # the first one never fails, so it answers for the cluster
power = Power([alpha, beta])
ledger = Ledger(hosts, INSTANCE)


def wait_for_equal_copies():
    """Returns the primary and the standby."""
    ledger.wait_for_writes()
    roles = wait_until_in_sync(hosts, INSTANCE)
    gamma.succeed(VERIFY, timeout=MAX_WAIT)
    return roles


def explanations():
    """Returns what the status says about the instance."""
    seen = status(gamma)
    problems = [f"{one['message']}\n{one['hint']}" for one in seen.get("problemDetails", [])]
    return "\n".join([row(seen["vms"], "instance", INSTANCE).get("reason") or "", *problems])


def set_aside_copies():
    return [one for one in json.loads(gamma.succeed("blixard volume ls --json"))["volumes"] if one["setAside"]]


with subtest("the hosts with data have a copy each"):
    start_all()
    wait_for_cluster(hosts)
    primary, standby = wait_for_equal_copies()
    assert {primary, standby} == {alpha, beta}
    vm = row(wait_for_health(gamma)["vms"], "instance", INSTANCE)
    assert (vm["failover"], vm["standby"]["purpose"], vm["standby"]["writesWait"]) == ("automatic", "replica", False), vm
    first = ledger.wait_for_writes(on=primary)

with subtest("the guest writes while an agent is down, and the copy stays in sync"):
    for host in (primary, standby):
        ledger.take_longest_stall()
        host.succeed("systemctl stop blixard.service")
        ledger.wait_for_writes()
        host.succeed("systemctl start blixard.service")
        wait_for_cluster(hosts)
        assert ledger.wait_for_writes() is first
        assert (stall := ledger.take_longest_stall()) < 4, f"a write took {stall:.1f} s"
        assert standby_of(gamma, INSTANCE)["state"] == "in-sync"

with subtest("a verification finds a difference, and the standby keeps its version"):
    earliest = ledger.mark()
    standby.succeed(f"printf X | dd of={STANDBY_IMAGE} bs=1M seek={UNUSED_MIB} conv=notrunc,nocreat")
    assert "disk1.img" in gamma.fail(f"{VERIFY} 2>&1", timeout=MAX_WAIT)
    wait_for("the conflict", explanations, lambda said: "restore-copy" in said)
    wait_for_equal_copies()
    latest = ledger.mark()
    (kept,) = wait_for("the listing", set_aside_copies, bool)
    assert kept["node"] == standby.name and kept["sizeMiB"], kept
    # The standby notices the edit itself, unless it has received a write at that moment.
    assert kept["setAside"]["reason"] in ("standby-edited", "copies-differed"), kept
    assert not status(gamma)["healthy"]

with subtest("an operator follows the hint to use the standby's version, and deletes the other"):
    move, restore, _ = re.findall(r"`(blixard (?:vm move|volume restore-copy|volume delete-copy) [^`]+)`", explanations())
    assert f"--to {standby.name}" in gamma.fail(f"{restore} 2>&1", timeout=MAX_WAIT)
    gamma.succeed(move, timeout=MAX_WAIT)
    primary, standby = wait_for_equal_copies()
    ledger.expect_rewind(earliest, latest)
    gamma.succeed(restore, timeout=MAX_WAIT)
    assert wait_for_equal_copies() == (primary, standby)
    assert standby.succeed(f"dd if={STANDBY_IMAGE} bs=1 skip={UNUSED_MIB}M count=1 status=none") == "X"
    (previous,) = wait_for("the listing", set_aside_copies,
                           lambda seen: [one["setAside"]["reason"] for one in seen] == ["replaced"])
    gamma.succeed(f"blixard volume delete-copy {previous['directory']} --on {primary.name}", timeout=MAX_WAIT)
    primary.fail(f"test -e /var/lib/blixard/vms/{previous['directory']}")
    wait_for_health(gamma)
    first = ledger.wait_for_writes()

with subtest("a backup and a snapshot leave the copy in sync, and a rollback applies to both copies"):
    primary.succeed("mkdir /srv/backup", "blixard volume backup ledger --to /srv/backup", timeout=MAX_WAIT)
    primary.succeed("blixard volume verify ledger --from /srv/backup", timeout=MAX_WAIT)
    earliest = ledger.mark()
    gamma.succeed("blixard volume snapshot ledger before", timeout=MAX_WAIT)
    ledger.expect_rewind(earliest, ledger.mark())
    assert ledger.wait_for_writes(records=64) is first
    assert standby_of(gamma, INSTANCE)["state"] == "in-sync"
    gamma.succeed("blixard volume rollback ledger before --restart", timeout=MAX_WAIT)
    assert ledger.wait_for_writes() is not first
    assert wait_for_equal_copies() == (primary, standby)

with subtest("a drain switches over"):
    gamma.succeed(f"blixard node drain {primary.name}", timeout=MAX_WAIT)
    ledger.wait_for_writes(on=standby)
    gamma.succeed(f"blixard node uncordon {primary.name}")
    primary, standby = standby, primary
    assert wait_for_equal_copies() == (primary, standby)

with subtest("in a rolling reboot, the VM runs on whichever host is up"):
    lead_from(gamma, hosts)  # the leader would reboot last
    starts = len(ledger.runs)
    gamma.succeed("blixard rollout reboot alpha beta")
    for rebooting, other in ((alpha, beta), (beta, alpha)):
        rebooting.wait_for_shutdown(MAX_WAIT)
        ledger.wait_for_writes(on=other)
        rebooting.start()
    wait_for("the last reboot", lambda: status(gamma), lambda seen: seen["healthy"] and seen["reboots"] is None)
    assert len(ledger.runs) - starts == (2 if primary is alpha else 1), ledger.runs[starts:]
    primary, standby = alpha, beta
    assert wait_for_equal_copies() == (primary, standby)

with subtest("the standby is cut off, the guest continues after a bounded stall, and the status says so"):
    lead_from(gamma, hosts)  # an election could outlast the primary's lease on a busy machine
    running = ledger.wait_for_writes()
    ledger.take_longest_stall()
    earliest = ledger.mark()
    network.partition([standby.name], [primary.name, "gamma"])
    latest = ledger.mark()
    assert ledger.wait_for_writes(records=64) is running
    assert (stall := ledger.take_longest_stall()) < MAX_STALL_SECONDS, f"a write took {stall:.1f} s"
    copy = standby_of(gamma, INSTANCE)
    assert (copy["host"], copy["state"]) == (standby.name, "out-of-sync"), copy
    wait_for("a problem", explanations, lambda said: INSTANCE in said and standby.name in said)

with subtest("the primary then loses power, and the VM waits"):
    power.cut(primary)
    network.heal()
    wait_for("its lease to expire", lambda: row(status(gamma)["nodes"], "name", primary.name),
             lambda node: node.get("lease") == "fenced")
    hint = r"`(blixard volume accept-copy [^`]+)`"
    accept = re.search(hint, wait_for("the next step", explanations, lambda said: re.search(hint, said)))[1]
    assert standby_of(gamma, INSTANCE)["completeAt"]
    gamma.fail("blixard volume accept-copy ledger --date 2020-01-01T00:00:00Z")
    assert ledger.runs[-1] is running and observer.living(INSTANCE) == []

with subtest("an operator accepts the older copy, which has every record from before the cut"):
    ledger.expect_rewind(earliest, latest)
    gamma.succeed(accept, timeout=MAX_WAIT)
    accepted = ledger.wait_for_writes(on=standby)

with subtest("the newer volumes of the returning host do not replace it"):
    primary.start()
    assert wait_for_equal_copies() == (standby, primary)
    assert ledger.wait_for_writes() is accepted
    assert [one for one in status(gamma)["problemDetails"] if one["code"] == "volume-conflict"] == []
