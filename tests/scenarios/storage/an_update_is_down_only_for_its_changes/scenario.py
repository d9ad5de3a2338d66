"""With `snapshotBeforeUpdate`, a stopped QEMU guest waits only for what it has changed since a snapshot before its stop."""

from concurrent.futures import ThreadPoolExecutor

from guests.qmp import Monitor

DIRECTORY = "/var/lib/blixard/vms/shop-0"
SNAPSHOTS = "/var/lib/blixard/vms/.snapshots/shop-0"
LOG = "/var/lib/blixard/vms/log-0"
ROWS = "SELECT item FROM orders ORDER BY rowid"
# The new runner notes the data that it finds, before its guest can change them.
RELEASE = "touch bin/blixard-snapshot-before-update; sed -i '1a sha256sum < data.img > found' bin/microvm-run"
# The first snapshot waits until the scenario writes to this pipe.
BASE_DROP_INS = "/run/systemd/system/blixard-snapshot-base@.service.d"
HELD = "[Service]\nExecStartPre=+/bin/cat /run/go"


def shown():
    return row(status(alpha)["vms"], "instance", "shop-0")


def release_shop(name, **settings):
    """Deploys a release of the database that leaves the file `name` when it starts."""
    wanted = manifest(alpha)
    runner = add_changed_runner(alpha, before["runner"], RELEASE.replace("found", name))
    wanted["vms"]["shop"] |= {"runners": [runner], "minHealthySeconds": 0, "probationSeconds": 0, **settings}
    apply(alpha, wanted)


def release_log(name):
    """Deploys a release of a stand-in that appends `name` to its volume, and shuts down until `end_shutdown`."""
    script = f"echo {name} >> data.img; trap 'exit 0' USR1; tail -f /dev/null & wait"
    plain = add_stand_in_runner(alpha, name, "kvmtool", script, "touch stopping")
    runner = add_changed_runner(alpha, plain, "touch bin/blixard-snapshot-before-update")
    log = {"runners": [runner], "system": "x86_64-linux", "hypervisor": "kvmtool", "kvm": False, "vcpus": 1,
           "memoryMiB": 32, "diskMiB": 1, "minHealthySeconds": 0, "probationSeconds": 0}
    apply(alpha, manifest(alpha) | {"vms": {"log": log}})


def end_shutdown():
    alpha.succeed(f"rm {LOG}/stopping && systemctl kill --kill-whom=main --signal=USR1 blixard-vm@log-0")


def logged():
    return alpha.execute(f"cat {LOG}/data.img")[1].split()


def wait_for_rollback(state):
    wait_for("the rollback", lambda: status(alpha)["updates"], lambda seen: row(seen, "vm", "log")["state"] == state)


def wait_for_jobs():
    listing = "systemctl list-units --no-legend --state=activating 'blixard-snapshot*'"
    wait_for("the snapshot jobs to end", lambda: alpha.succeed(listing), lambda units: not units.strip())


with subtest("a database runs"):
    start_all()
    wait_for_cluster([alpha])
    wait_for_state(alpha, "shop-0", "running")
    sql(alpha, "shop-0", "CREATE TABLE orders (item); CREATE TABLE files AS SELECT randomblob(12000000)")
    sql(alpha, "shop-0", "INSERT INTO orders VALUES ('before')")
    # Like a real guest, this one then writes to its volume while it shuts down.
    sql(alpha, "shop-0", ".shell sed -i '1a touch /data/database' /bin/stop")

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

with subtest("a first step that has locked the volumes gives way to a rollback"):
    preemptible = "find /var/lib/blixard/vms -name shop-0.preemptible | grep ."
    # The step takes the lock, and then waits for QEMU.
    qemu = alpha.succeed("pgrep --full 'shop-0[.]sock'").strip()
    alpha.succeed(f"kill -STOP {qemu}")
    release_shop("reverted")
    alpha.wait_until_succeeds(preemptible, timeout=MAX_WAIT)
    rollback = ThreadPoolExecutor().submit(alpha.succeed, "blixard vm rollback shop --volumes --yes", timeout=MAX_WAIT)
    alpha.wait_until_fails(preemptible, timeout=MAX_WAIT)
    alpha.succeed(f"kill -CONT {qemu}")
    assert "its volumes are unchanged" in rollback.result(MAX_WAIT)
    wait_for_jobs()
    alpha.succeed(f"kill -0 {qemu}", f"test ! -e {DIRECTORY}/reverted")

with subtest("an update that a restart applies also reads only the last changes"):
    alpha.succeed(f"for name in $(ls {SNAPSHOTS}); do blixard volume delete-snapshot shop-0 $name; done")
    release_shop("restarted", updatePolicy="onRestart")
    alpha.succeed("blixard vm restart shop", timeout=MAX_WAIT)
    alpha.wait_until_succeeds(f"test -s {DIRECTORY}/restarted", timeout=MAX_WAIT)
    metadata = json.loads(alpha.succeed(f"cat {SNAPSHOTS}/*/backup.json"))
    assert metadata["incremental"]["read_bytes"] < metadata["allocated_bytes"] / 2, metadata
    sql(alpha, "shop-0", "UPDATE orders SET item = item")

with subtest("a QEMU that a killed launcher has left paused is ended, and its VM restarts"):
    restarts = shown()["restarts"]
    alpha.succeed("echo {} > /run/blixard/vms/shop-0.final-changes")
    monitor = Monitor(str(alpha.path(f"{DIRECTORY}/shop-0.sock")))
    monitor.execute("set-action", {"shutdown": "pause"})
    monitor.execute("system_reset")
    monitor.close()
    wait_for("a restart", shown, lambda vm: vm["restarts"] > restarts and vm["state"] == "running")
    assert sql(alpha, "shop-0", ROWS).split() == ["before"]

with subtest("a rollback during the old guest's shutdown keeps the new release off the volumes"):
    release_log("good")
    wait_for_state(alpha, "log-0", "running")
    alpha.wait_until_succeeds("blixard volume ls | grep log-0 | grep ' used '", timeout=MAX_WAIT)
    for number, flags in enumerate(["--volumes --yes", ""], start=2):
        release_log(f"bad{number}")
        alpha.wait_for_file(f"{LOG}/stopping")
        rollback = ThreadPoolExecutor().submit(alpha.succeed, f"blixard vm rollback log {flags}", timeout=MAX_WAIT)
        wait_for_rollback("returning")
        end_shutdown()
        rollback.result(MAX_WAIT)
        wait_for_rollback("returned")
        assert wait_for("its start", logged, lambda seen, starts=number: len(seen) >= starts) == ["good"] * number

with subtest("a guest keeps running until there is room for its snapshot, and the status says so"):
    alpha.succeed(f"head -c 64M /dev/urandom > {LOG}/big.img")
    alpha.leave_free(48 << 20)
    for name in ("withdrawn", "large"):
        release_log(name)
        wait_for("the cause", lambda: alpha.execute("blixard status")[1], lambda said: "room for the snapshot" in said)
        assert row(status(alpha)["vms"], "instance", "log-0")["state"] == "running"
        if name == "withdrawn":
            alpha.succeed("blixard vm rollback log", timeout=MAX_WAIT)
            wait_for_jobs()
    assert logged() == ["good"] * 3

    alpha.free_disk()
    alpha.wait_for_file(f"{LOG}/stopping")
    end_shutdown()
    wait_for("the update", logged, lambda seen: seen == ["good"] * 3 + ["large"])
    alpha.succeed("blixard vm stop log --force", timeout=MAX_WAIT)
