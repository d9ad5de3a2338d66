"""A VM takes its volumes to another host: while it writes, while it is stopped, and in a drain."""

from ledger import Ledger

VMS = "/var/lib/blixard/vms"
MIB = 1 << 20
IMAGES = [f"{VMS}/ledger-0/disk{disk}.img" for disk in (0, 1)]
# Of the 256 MiB of both images, the guest's records use up to 16. The ballast is elsewhere, and the rest is holes.
RECORDS_MIB, BALLAST_MIB = 16, 64
BALLAST = f"bs=1M count={BALLAST_MIB // len(IMAGES)} status=none"
BANDWIDTH_MIB, INTERRUPTED_AT_MIB = 8, 44

hosts = [alpha, beta]
ledger = Ledger(hosts, "ledger-0")


def other(host):
    return beta if host is alpha else alpha


def received_mib(host):
    return int(host.succeed("cat /sys/class/net/eth1/statistics/rx_bytes")) / MIB


def ballast_checksums(host):
    return [host.succeed(f"dd if={image} skip=32 {BALLAST} | md5sum") for image in IMAGES]


def snapshots():
    """Returns the snapshots of shop, oldest first."""
    listed = json.loads(alpha.succeed("blixard volume snapshots shop --json", timeout=MAX_WAIT))["snapshots"]
    return [(one["name"], one["node"], one["unreachable"]) for one in listed]


def wait_until_only_on(host, instance):
    """Waits until the move is over, and the other host has nothing left of the instance's volumes."""
    wait_for("the move to end", lambda: standby_of(host, instance), lambda standby: not standby)
    wait_for(
        f"the volumes of {instance} to be listed only on {host.name}",
        lambda: json.loads(host.succeed("blixard volume ls --json"))["volumes"],
        lambda volumes: [one["node"] for one in volumes if one["directory"].endswith(instance)] == [host.name],
    )
    images = f"find {VMS} -ignore_readdir_race -not -path '*/.snapshots/*' -path '*/{instance}*' -name '*.img'"
    wait_for(f"{other(host).name} to remove its images", lambda: other(host).execute(images), lambda seen: seen == (0, ""))


with subtest("one guest writes records, and another has a database"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    first = ledger.wait_for_writes()
    source = named(hosts, first.host)
    target = other(source)
    for image in IMAGES:
        source.succeed(f"dd if=/dev/urandom of={image} seek=32 conv=notrunc,nocreat iflag=fullblock {BALLAST}")
    checksums = ballast_checksums(source)
    sql(alpha, "shop-0", "CREATE TABLE orders (item); INSERT INTO orders VALUES ('apples')")
    wait_for_health(alpha)
    for instance in ("ledger-0", "shop-0"):
        wait_until_only_on(wait_for_vm(hosts, instance), instance)

with subtest("a cancelled move leaves the guest running, and no copy"):
    alpha.succeed(f"blixard vm move ledger --to {target.name} --bandwidth-mib 1 --no-wait")
    standby = wait_for("the copy to begin", lambda: standby_of(alpha, "ledger-0"), lambda seen: seen.get("sentBytes"))
    assert (standby["host"], standby["purpose"], standby["state"]) == (target.name, "move", "syncing"), standby
    assert 0 < standby["remainingBytes"] <= standby["totalBytes"], standby
    beta.succeed("blixard vm move ledger --cancel", timeout=MAX_WAIT)
    wait_until_only_on(source, "ledger-0")
    assert ledger.wait_for_writes() is first

with subtest("a move keeps to its bandwidth limit, and resumes after the relays and agents restart"):
    began, before = time.monotonic(), received_mib(target)
    alpha.succeed(f"blixard vm move ledger --to {target.name} --bandwidth-mib {BANDWIDTH_MIB} --no-wait")
    wait_for("most of the copy", lambda: received_mib(target) - before, lambda mib: mib > INTERRUPTED_AT_MIB)
    seconds = time.monotonic() - began
    assert seconds > 0.7 * INTERRUPTED_AT_MIB / BANDWIDTH_MIB, f"{INTERRUPTED_AT_MIB} MiB took only {seconds:.1f} s"
    assert ledger.runs == [first] and first.is_alive(), "the guest must run during the copy"
    interrupted = received_mib(target)
    for service in ("blixard-relay.service", "blixard.service"):
        for host in (source, target):
            host.succeed(f"systemctl restart {service}")
    ledger.wait_for_writes(on=target)
    resumed = received_mib(target) - interrupted
    assert resumed < BALLAST_MIB, f"{resumed:.0f} MiB were sent after the restarts, so the copy began again"

with subtest("the guest restarted once, its images are complete and sparse, and the source has removed its own"):
    assert len(ledger.runs) == 2, ledger.runs
    assert ballast_checksums(target) == checksums
    used_mib = sum(int(target.succeed(f"stat -c %b {image}")) for image in IMAGES) * 512 / MIB
    assert used_mib <= BALLAST_MIB + RECORDS_MIB + 8, used_mib
    wait_until_only_on(target, "ledger-0")

with subtest("a stopped VM moves, and stays stopped"):
    away = other(wait_for_vm(hosts, "shop-0"))
    alpha.succeed("blixard volume snapshot shop apples", timeout=MAX_WAIT)
    alpha.succeed("blixard vm stop shop")
    wait_for_state(alpha, "shop-0", "stopped")
    alpha.succeed(f"blixard vm move shop --to {away.name}", timeout=MAX_WAIT)
    wait_until_only_on(away, "shop-0")
    wait_for_state(alpha, "shop-0", "stopped")
    assert [life.end is None for life in observer.lives if life.instance == "shop-0"] == [False], observer.lives
    alpha.succeed("blixard vm start shop", timeout=MAX_WAIT)
    assert wait_for_vm(hosts, "shop-0") is away
    assert sql(alpha, "shop-0", "INSERT INTO orders VALUES ('pears'); SELECT * FROM orders") == "apples\npears"

with subtest("the snapshots of both hosts have one order, and distinct names"):
    alpha.fail("blixard volume snapshot shop apples", timeout=MAX_WAIT)
    alpha.succeed("blixard volume snapshot shop pears", timeout=MAX_WAIT)
    assert snapshots() == [("apples", other(away).name, False), ("pears", away.name, False)]

with subtest("the command waits until a running VM has moved"):
    alpha.succeed(f"blixard vm move shop --to {other(away).name}", timeout=MAX_WAIT)
    assert row(status(alpha)["vms"], "instance", "shop-0")["node"] == other(away).name

with subtest("a drain with --with-volumes moves the VMs"):
    said = source.succeed(f"blixard node drain {target.name} --with-volumes", timeout=MAX_WAIT)
    assert f"{target.name} is empty" in said, said
    ledger.wait_for_writes(on=source)
    assert ballast_checksums(source) == checksums
    assert wait_for_vm(hosts, "shop-0") is source
    assert sql(alpha, "shop-0", "SELECT * FROM orders") == "apples\npears"
    for instance in ("ledger-0", "shop-0"):
        wait_until_only_on(source, instance)
    ledger.check()

with subtest("a rollback reads a snapshot from whichever host has it"):
    for name, orders in (("apples", "apples"), ("pears", "apples\npears")):
        alpha.succeed(f"blixard volume rollback shop {name} --restart --yes", timeout=MAX_WAIT)
        assert wait_for_vm(hosts, "shop-0") is source
        assert sql(alpha, "shop-0", "SELECT * FROM orders") == orders

with subtest("a snapshot on an unreachable host is named as such"):
    alpha.succeed(f"blixard node uncordon {target.name}")
    if source is beta:  # the only server must stay up
        alpha.succeed("blixard vm move shop --to alpha", timeout=MAX_WAIT)
    (distant,) = (name for name, host, _ in snapshots() if host == "beta")
    beta.succeed("systemctl stop blixard.service")
    assert (distant, "beta", True) in snapshots()
    assert "beta" in alpha.fail(f"blixard volume rollback shop {distant} --restart --yes 2>&1", timeout=MAX_WAIT)
    assert "beta" in alpha.execute("blixard volume rollback shop --restart --dry-run 2>&1", timeout=MAX_WAIT)[1]
    beta.succeed("systemctl start blixard.service")
    wait_for("beta's snapshots", snapshots, lambda seen: (distant, "beta", False) in seen)

with subtest("a rollback to another host's damaged snapshot changes nothing"):
    file = beta.succeed(f"find {VMS}/.snapshots/shop-0/{distant}/*.img -type f").split()[0]
    beta.succeed(f"echo damage | dd of={file} bs=1k seek=1 conv=notrunc")
    assert "damaged" in alpha.fail(f"blixard volume rollback shop {distant} --restart --yes 2>&1", timeout=MAX_WAIT)
    assert sql(alpha, "shop-0", "SELECT * FROM orders") == "apples\npears"
    alpha.succeed(f"blixard volume delete-snapshot shop {distant}", timeout=MAX_WAIT)
    assert [host for _, host, _ in snapshots()] == ["alpha"]

with subtest("the removal of a host warns of its snapshots, which can then be deleted from the list"):
    alpha.succeed("blixard vm move shop --to beta && blixard volume snapshot shop last", timeout=MAX_WAIT)
    alpha.succeed("blixard node drain beta --with-volumes", timeout=MAX_WAIT)
    for instance in ("ledger-0", "shop-0"):
        wait_until_only_on(alpha, instance)
    assert "snapshots stay on the host" in alpha.succeed("blixard node remove beta --yes 2>&1", timeout=MAX_WAIT)
    assert snapshots()[-1] == ("last", "beta", True)
    assert "beta" in alpha.fail("blixard volume rollback shop --restart --yes 2>&1", timeout=MAX_WAIT)
    alpha.succeed("blixard volume delete-snapshot shop last", timeout=MAX_WAIT)
    assert [host for _, host, _ in snapshots()] == ["alpha"]
