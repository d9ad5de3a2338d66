"""A VM with a file system of its own keeps every record through a migration, a cluster restore, a hang and a failed disk."""

from ledger import NetworkLedger
from power import Disk

INSTANCE = "mail-0"
HOME = f"/var/lib/blixard/vms/{INSTANCE}"

hosts = [alpha, beta, gamma]
disks = {host: Disk(host, HOME) for host in hosts}
network.attach_rig()
ledger = NetworkLedger(hosts, INSTANCE)


def problems(host, code):
    return [problem for problem in status(host)["problemDetails"] if problem["code"] == code]


with subtest("the copy is on the VM's own file system, so the VM migrates live"):
    start_all()
    wait_for_cluster(hosts)
    ledger.wait_for_writes()
    first, second = wait_until_in_sync(hosts, INSTANCE)
    (third,) = set(hosts) - {first, second}
    second.succeed(f"test -e {HOME}/.blixard/.standby/{INSTANCE}/images/disk0.img")
    third.succeed("blixard backup /root/backup")
    # systemd would give all files below a StateDirectory with another group to root.
    second.succeed("chgrp blixard /var/lib/blixard/vms")
    migrate(third, INSTANCE, second)
    ledger.wait_for_writes()
    assert wait_until_in_sync(hosts, INSTANCE) == (second, first)
    owners = second.succeed(f"stat --format %U {HOME}/disk0.img; stat --format %G {HOME}/..")
    assert owners.split() == ["blixard-vm", "blixard"], owners

with subtest("a cluster that is restored from before the migration uses the newer volumes"):
    cluster = status(third)["cluster"]["id"][:8]
    for host in hosts:
        host.succeed("systemctl stop blixard")
    third.succeed(
        "rm -r /var/lib/blixard/raft",
        f"blixard restore /root/backup --replace --confirm {cluster} --secret-file /etc/blixard/cluster-secret",
        "systemctl start blixard",
    )
    first.succeed("blixard cluster rejoin", "systemctl start blixard")
    wait_for("the wait", lambda: third.execute("blixard status --json")[1],
             lambda said: "may also have newer volumes" in said)
    assert not is_active(first, INSTANCE)
    second.succeed("blixard cluster rejoin", "systemctl start blixard")
    wait_for_cluster(hosts)
    primary, standby = wait_until_in_sync(hosts, INSTANCE)
    assert primary is second and "newer-volumes" in third.succeed("blixard events --json")
    running = ledger.wait_for_writes()
    (witness,) = set(hosts) - {primary, standby}

with subtest("a hang is reported with the next step, and the guest continues after it"):
    with disks[primary].frozen():
        (problem,) = wait_for("the hang", lambda: problems(witness, "disk-hanging"), bool)
        assert HOME in problem["message"] and f"power {primary.name} off" in problem["hint"], problem
        assert "has not completed a write" in witness.fail("blixard doctor --json")
    wait_for("the recovery", lambda: problems(witness, "disk-hanging"), lambda seen: not seen)
    assert ledger.wait_for_writes(records=64) is running
    assert wait_until_in_sync(hosts, INSTANCE) == (primary, standby)

with subtest("after the disk has failed, the VM restarts on its standby"):
    disks[primary].shut_down()
    wait_for_vm([standby], INSTANCE)
    assert ledger.wait_for_writes() is not running
    (problem,) = wait_for("the failure", lambda: problems(witness, "disk-failed"), lambda seen: len(seen) == 1)
    assert problem["subject"] == {"kind": "host", "name": primary.name}, problem
    assert "because its disk has failed" in witness.succeed("blixard events --json")
    ledger.check()
