"""A writing guest has a copy in sync through migrations, restarts and the replacement of its standby.

It runs under the oldest QEMU that supports these.
"""

from ledger import NetworkLedger
from power import Power

INSTANCE = "archive-0"
MIB = 1 << 20
IMAGES_MIB = 32

hosts = [alpha, beta, gamma]
power = Power(hosts)


def count_lapses():
    return third.succeed("blixard events --vm archive --json").count('"out-of-sync"')


def relay_reads():
    """Returns the MiB that all relays have read from files."""
    counter = "sed -n 's/^rchar: //p' /proc/$(systemctl show --value --property MainPID blixard-relay.service)/io"
    return sum(int(host.succeed(counter)) for host in (primary, standby)) / MIB


def maintain(command, is_swapped):
    """Runs a command, and checks that the copy has stayed in sync without being read. Returns the new roles."""
    lapses = count_lapses()
    before = relay_reads()
    third.succeed(command, timeout=MAX_WAIT)
    ledger.wait_for_writes()
    roles = wait_until_in_sync(hosts, INSTANCE)
    assert roles == ((standby, primary) if is_swapped else (primary, standby)), roles
    assert count_lapses() == lapses, third.succeed("blixard events --vm archive")
    assert (mib := relay_reads() - before) < IMAGES_MIB / 2, f"the relays have read {mib:.0f} MiB"
    third.succeed("blixard volume verify archive --standby", timeout=MAX_WAIT)
    return roles


def prepare_failover(survivor):
    lead_from(survivor, hosts)
    wait_for("the fences", lambda: status(survivor)["nodes"],
             lambda nodes: all(one.get("lease") == "armed" for one in nodes))


def fail_over(lost, survivor):
    """Cuts the primary's power. The guest must find all of its records on the `survivor`, without an operator."""
    connection = ledger.runs[-1]
    power.cut(lost)
    wait_for("the failover", lambda: row(status(survivor)["vms"], "instance", INSTANCE),
             lambda vm: (vm["node"], vm["state"]) == (survivor.name, "running"))
    wait_for("a new connection", ledger.wait_for_writes, lambda seen: seen is not connection)
    lost.start()


def begin_replacement():
    """Moves the VM to the third host, whose relay cannot be reached, so that its copy stays incomplete."""
    network.cut([primary.name], [third.name])
    standby.succeed(f"blixard vm move archive --to {third.name} --no-wait --yes")
    return wait_for("the replacement", lambda: row(status(standby)["vms"], "instance", INSTANCE),
                    lambda vm: vm["previousStandby"])


with subtest("a guest writes records, with a copy in sync"):
    network.attach_rig()
    ledger = NetworkLedger(hosts, INSTANCE)
    start_all()
    wait_for_cluster(hosts)
    ledger.wait_for_writes()
    primary, standby = wait_until_in_sync(hosts, INSTANCE)
    program = primary.succeed(f"readlink /proc/{process(primary, INSTANCE).split()[0]}/exe").partition("/lib/")[0]
    assert "version 10.0." in primary.succeed(f"{program}/bin/qemu-system-x86_64 --version")
    third = next(host for host in hosts if host not in (primary, standby))
    prepare_failover(third)

with subtest("a live migration swaps primary and standby in sync"):
    connection = ledger.wait_for_writes()
    primary, standby = maintain(f"blixard vm move archive --to {standby.name} --live --yes", is_swapped=True)
    assert ledger.wait_for_writes() is connection

with subtest("so does a move with a restart"):
    primary, standby = maintain(f"blixard vm move archive --to {standby.name} --no-live --yes", is_swapped=True)

with subtest("a restart stays in sync, and so does a start from a sealed copy"):
    maintain("blixard vm restart archive", is_swapped=False)
    maintain("blixard vm stop archive --wait && blixard vm start archive", is_swapped=False)

with subtest("the VM fails over to its source if the target is lost right after a handover"):
    migrate(third, INSTANCE, standby)
    fail_over(standby, primary)
    prepare_failover(third)
    assert wait_until_in_sync(hosts, INSTANCE) == (primary, standby)

with subtest("the standby protects the VM while another host is replacing it"):
    prepare_failover(standby)
    vm = begin_replacement()
    assert (vm["standby"]["host"], vm["previousStandby"]["host"]) == (third.name, standby.name), vm
    assert vm["standby"]["state"] != vm["previousStandby"]["state"] == "in-sync", vm
    ledger.wait_for_writes(records=64)
    fail_over(primary, standby)

with subtest("a previous standby that stalls is dropped, and its copy is listed for an operator"):
    network.heal()
    primary, standby = wait_until_in_sync(hosts, INSTANCE)
    third = next(host for host in hosts if host not in (primary, standby))
    prepare_failover(standby)
    begin_replacement()
    standby.succeed("systemctl kill --signal STOP blixard-relay.service")
    wait_for("the drop", lambda: row(status(standby)["vms"], "instance", INSTANCE), lambda vm: not vm["previousStandby"])
    standby.succeed("systemctl kill --signal CONT blixard-relay.service")
    wait_for("the copy", lambda: json.loads(standby.succeed("blixard volume ls --json"))["volumes"],
             lambda volumes: any(one["node"] == standby.name and one["setAside"] for one in volumes))
    ledger.check()
