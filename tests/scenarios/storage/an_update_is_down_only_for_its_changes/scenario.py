"""With `snapshotBeforeUpdate`, a stopped QEMU guest waits only for what it has changed since a snapshot before its stop."""

from guests.qmp import Monitor

DIRECTORY = "/var/lib/blixard/vms/shop-0"
SNAPSHOTS = "/var/lib/blixard/vms/.snapshots/shop-0"
ROWS = "SELECT item FROM orders ORDER BY rowid"
# The new runner notes the data that it finds, before its guest can change them.
RELEASE = "touch bin/blixard-snapshot-before-update; sed -i '1a sha256sum < data.img > found' bin/microvm-run"
# The first snapshot waits until the scenario writes to this pipe.
BASE_DROP_INS = "/run/systemd/system/blixard-snapshot-base@.service.d"
HELD = "[Service]\nExecStartPre=+/bin/cat /run/go"


def shown():
    return row(status(alpha)["vms"], "instance", "shop-0")


with subtest("a database runs"):
    start_all()
    wait_for_cluster([alpha])
    wait_for_state(alpha, "shop-0", "running")
    sql(alpha, "shop-0", "CREATE TABLE orders (item); CREATE TABLE files AS SELECT randomblob(12000000)")
    sql(alpha, "shop-0", "INSERT INTO orders VALUES ('before')")

with subtest("the guest counts as running while its data are read, also across a restart of the agent"):
    alpha.succeed(f"mkdir {BASE_DROP_INS} && echo {shlex.quote(HELD)} > {BASE_DROP_INS}/held.conf && mkfifo /run/go")
    alpha.succeed("systemctl daemon-reload")
    before = shown()
    wanted = manifest(alpha)
    shop = wanted["vms"]["shop"]
    shop["runners"] = [add_changed_runner(alpha, shop["runners"][0], RELEASE)]
    apply(alpha, wanted)
    alpha.wait_until_succeeds("pgrep --exact --full '/bin/cat /run/go'", timeout=MAX_WAIT)
    alpha.succeed("systemctl restart blixard.service")
    wait_for_cluster([alpha])
    sql(alpha, "shop-0", "UPDATE orders SET item = item")
    assert (shown()["state"], shown()["runner"]) == ("running", before["runner"]), shown()
    assert [update["waitingFor"] for update in status(alpha)["updates"]] == ["alpha to prepare the update of shop-0"]

with subtest("the snapshot has the data of the power-off, and reads only some of them"):
    alpha.succeed(f"echo > /run/go && rm -r {BASE_DROP_INS} && systemctl daemon-reload", timeout=MAX_WAIT)
    alpha.wait_until_succeeds(f"test -s {DIRECTORY}/found", timeout=MAX_WAIT)
    assert wait_for_state(alpha, "shop-0", "running")["lastExit"] == "shutdown"

    [name] = alpha.succeed(f"ls {SNAPSHOTS}").split()
    metadata = json.loads(alpha.succeed(f"cat {SNAPSHOTS}/{name}/backup.json"))
    assert 0 < metadata["incremental"]["read_bytes"] < metadata["allocated_bytes"] / 2, metadata
    alpha.succeed(f"blixard volume extract {SNAPSHOTS}/{name}/data.img /run/data.img")
    alpha.succeed(f"sha256sum < /run/data.img | cmp - {DIRECTORY}/found")

with subtest("a rollback restores it"):
    sql(alpha, "shop-0", "INSERT INTO orders VALUES ('after')")
    alpha.succeed("blixard vm rollback shop --volumes --yes", timeout=MAX_WAIT)
    wait_for_state(alpha, "shop-0", "running")
    assert sql(alpha, "shop-0", ROWS).split() == ["before"]

with subtest("a QEMU that a killed launcher has left paused is ended, and its VM restarts"):
    restarts = shown()["restarts"]
    alpha.succeed("echo {} > /run/blixard/vms/shop-0.final-changes")
    monitor = Monitor(str(alpha.path(f"{DIRECTORY}/shop-0.sock")))
    monitor.execute("set-action", {"shutdown": "pause"})
    monitor.execute("system_reset")
    monitor.close()
    wait_for("a restart", shown, lambda vm: vm["restarts"] > restarts and vm["state"] == "running")
    assert sql(alpha, "shop-0", ROWS).split() == ["before"]
