"""Replication is switched on and off for a running VM, and outlasts faults of clocks, disks, hosts and the quorum."""

from ledger import Ledger
from power import Power

INSTANCE = "ledger-0"
DAY = 86400
MAX_STALL_SECONDS = 15  # the standby's timeout of 5 s, and a busy machine

hosts = [alpha, beta, gamma]
power = Power(hosts)
ledger = Ledger(hosts, INSTANCE)
for host in hosts:
    for service in ("blixard.service", "blixard-relay.service"):
        host.skewable(service)


def declare(host, **fields):
    """Applies the VM with these fields, and returns the plan that was shown before."""
    wanted = manifest(host)
    wanted["vms"]["ledger"] |= fields
    host.succeed(f"cat > /run/planned.json <<'END'\n{json.dumps(wanted)}\nEND")
    plan = host.succeed("blixard plan /run/planned.json")
    apply(host, wanted)
    return plan


def roles(among=hosts):
    """Returns the primary, the standby and the third host, once the guest writes and the copies are equal."""
    ledger.wait_for_writes()
    pair = wait_until_in_sync(among, INSTANCE)
    among[0].succeed("blixard volume verify ledger --standby", timeout=MAX_WAIT)
    return *pair, next(host for host in hosts if host not in pair)


def directories(host):
    """Returns the state of each volume directory on a host."""
    volumes = json.loads(host.succeed("blixard volume ls --json"))["volumes"]
    return [one["state"] for one in volumes if one["node"] == host.name]


with subtest("before it is replicated, a move of the VM continues after the leader has lost power"):
    start_all()
    wait_for_cluster(hosts)
    source = named(hosts, ledger.wait_for_writes().host)
    target, leader = (host for host in hosts if host is not source)
    lead_from(leader, hosts)
    source.wait_until_succeeds(f"blixard volume ls | grep {INSTANCE}", timeout=MAX_WAIT)
    image = f"/var/lib/blixard/vms/{INSTANCE}/disk0.img"
    source.succeed(f"dd if=/dev/urandom of={image} bs=1M seek=32 count=16 conv=notrunc,nocreat iflag=fullblock")
    source.succeed(f"blixard vm move ledger --to {target.name} --bandwidth-mib 4 --no-wait")
    wait_for("the copy to begin", lambda: standby_of(source, INSTANCE), lambda seen: seen.get("sentBytes"))
    power.cut(leader)
    ledger.wait_for_writes(on=target)
    leader.start()
    wait_for_cluster(hosts)
    wait_for("the move to end", lambda: standby_of(source, INSTANCE), lambda seen: not seen)
    assert len(ledger.runs) == 2, ledger.runs

with subtest("switching replication on restarts the VM once, as the plan says"):
    wait_for("the fences", lambda: status(alpha)["nodes"], lambda nodes: all(one.get("lease") == "armed" for one in nodes))
    plan = declare(alpha, volumes={"replicas": 2})
    assert "restart" in plan and "failover becomes automatic" in plan, plan
    wait_for("the restart", lambda: status(alpha)["vms"], lambda vms: vms[0]["failover"] == "automatic")
    primary, standby, third = roles()
    assert len(ledger.runs) == 3, ledger.runs

with subtest("after a CA rotation, a restarted relay reconnects"):
    before = alpha.succeed("blixard cluster authority")
    alpha.succeed("blixard cluster rotate-ca", timeout=MAX_WAIT)
    wait_for("the new CA", lambda: alpha.succeed("blixard cluster authority"), lambda seen: seen != before)
    for host in (primary, standby):
        trusted = "grep -o '\"authorities\":.*\"certificate' /run/blixard/relay/identity.json | grep -c '],\\['"
        host.wait_until_fails(trusted, timeout=MAX_WAIT)  # only one CA is left
    standby.succeed("systemctl restart blixard-relay.service")
    ledger.wait_for_writes(records=64)
    assert roles() == (primary, standby, third) and len(ledger.runs) == 3

with subtest("a relay restarts when its settings change, and the guest keeps writing"):
    relay = "systemctl show --value --property MainPID blixard-relay.service"
    previous, config = primary.succeed(relay), "/etc/blixard/config.toml"
    primary.succeed(f"printf '\\n[relay]\\nbandwidth_mib = 500\\n' | cat {config} - > {config}.new")
    primary.succeed(f"mv {config}.new {config}")
    wait_for("a new relay", lambda: primary.succeed(relay), lambda seen: seen not in (previous, "0\n"))
    ledger.wait_for_writes(records=64)
    assert roles() == (primary, standby, third) and len(ledger.runs) == 3

with subtest("jumps of the clocks leave the copy in sync"):
    lead_from(third, hosts)
    for offsets in ((DAY, -DAY, DAY), (-DAY, DAY, -DAY), (0, 0, 0)):
        for host, offset in zip((primary, standby, third), offsets, strict=True):
            host.skew(offset)
        ledger.wait_for_writes(records=64)
        assert (copy := standby_of(third, INSTANCE))["state"] == "in-sync", copy
    assert roles() == (primary, standby, third) and len(ledger.runs) == 3

with subtest("the guest continues without a standby whose disk is full, and the status says why"):
    ledger.take_longest_stall()
    standby.fail("cat /dev/zero > /var/lib/blixard/filler")
    wait_for("the cause", lambda: " ".join(third.execute("blixard status")[1].split()), lambda said: "0 MiB free" in said)
    ledger.wait_for_writes(records=64)
    assert (stall := ledger.take_longest_stall()) < MAX_STALL_SECONDS, f"a write took {stall:.1f} s"

with subtest("the copy catches up once there is space, even while the guest is paused"):
    third.succeed("blixard vm pause ledger", timeout=MAX_WAIT)
    wait_for_state(third, INSTANCE, "paused")
    standby.succeed("rm /var/lib/blixard/filler")
    wait_for("the resync", lambda: standby_of(third, INSTANCE), lambda seen: seen["state"] == "in-sync")

with subtest("a standby that is in sync is no target while its disk is full"):
    wait_for("the standby to be a target", lambda: status(third)["survival"], lambda seen: seen["survives"])
    standby.fail("cat /dev/zero > /var/lib/blixard/filler")
    wait_for("the prediction", lambda: json.dumps(status(third)["survival"]), lambda said: "its disk is full" in said)
    assert "its disk is full" in third.fail(f"blixard vm move ledger --to {standby.name} --no-live 2>&1")
    standby.succeed("rm /var/lib/blixard/filler")
    wait_for("the standby to be a target", lambda: status(third)["survival"], lambda seen: seen["survives"])
    third.succeed("blixard vm resume ledger", timeout=MAX_WAIT)
    assert roles() == (primary, standby, third) and len(ledger.runs) == 3

with subtest("a lost standby is replaced, and sets its copy aside when it returns"):
    declare(third, volumes={"replicas": 2, "standbyTimeoutSeconds": 2})
    lead_from(third, hosts)
    network.partition([standby.name], [primary.name, third.name])
    assert roles([third, primary]) == (primary, third, standby)
    network.heal()
    wait_for("its copy to be set aside", lambda: directories(standby), lambda seen: seen == ["given-up"])
    standby, third = third, standby

with subtest("a host that shuts down hands the VM over"):
    lead_from(third, hosts)
    primary.shutdown()
    ledger.wait_for_writes(on=standby)
    primary.start()
    wait_for_cluster(hosts)
    primary, standby, third = roles()

with subtest("with manual failover and no quorum, writes wait and the status says so"):
    declare(third, volumes={"replicas": 2}, failover="manual")
    third.succeed("blixard vm restart ledger", timeout=MAX_WAIT)
    primary, standby, third = roles()
    running = ledger.wait_for_writes()
    lead_from(third, hosts)
    network.partition([primary.name], [standby.name, third.name])
    wait_for("the problem", lambda: primary.execute("blixard status 2>&1")[1], lambda said: "writes-waiting" in said)
    acknowledged = running.acknowledged
    assert standby_of(third, INSTANCE)["state"] == "in-sync"
    wait_for("the next step", lambda: third.execute("blixard status")[1], lambda said: "confirm-dead" in said)
    assert running.is_alive() and running.acknowledged == acknowledged

with subtest("confirm-dead starts the VM on the standby, with every record"):
    power.cut(primary)
    network.heal()
    third.succeed(f"blixard node confirm-dead {primary.name}", timeout=MAX_WAIT)
    ledger.wait_for_writes(on=standby)
    assert roles([third, standby])[:2] == (standby, third)

with subtest("switching replication off needs no restart with manual failover"):
    running = ledger.wait_for_writes()
    assert "restart" not in declare(third, failover="manual")
    wait_for("the standby to go", lambda: standby_of(third, INSTANCE), lambda seen: not seen)
    standby.wait_until_fails(f"test -e /run/blixard/relay/primary/{INSTANCE}.json", timeout=MAX_WAIT)
    standby.succeed("systemctl stop blixard-relay.socket blixard-relay.service")
    assert ledger.wait_for_writes(records=64) is running
    ledger.check()
