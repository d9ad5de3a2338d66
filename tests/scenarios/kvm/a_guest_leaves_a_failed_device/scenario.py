"""A database waits out an exceeded quota, and keeps every row when the block device under it fails."""

VMS = "/var/lib/blixard/vms"
BACKING = "/var/lib/blixard/device"

rows = []


def insert(count):
    for _ in range(count):
        rows.append(str(len(rows)))
        sql(alpha, "shop-0", f"INSERT INTO orders VALUES ({rows[-1]}, randomblob(100))")


def keep_writing(host):
    """Lets the guest write new blocks until a write does not complete."""
    statement = shlex.quote("INSERT INTO filler VALUES (randomblob(100000))")
    request = f"curl --silent --fail --max-time 20 --data-binary {statement} http://{address('shop-0')}/cgi-bin/sql"
    loop = shlex.quote(f"for row in $(seq 60); do {request} || break; done")
    host.succeed(f"systemd-run --quiet --unit writer sh -c {loop}")


def assert_all_rows():
    found = sql(alpha, "shop-0", "PRAGMA integrity_check; SELECT id FROM orders ORDER BY id").split()
    assert found == ["ok", *rows], found


def codes():
    return {problem["code"] for problem in status(alpha)["problemDetails"]}


with subtest("the volumes are on block devices of their own"):
    wanted = json.loads((alpha.root / "etc/blixard/manifest.json").read_text())
    for host in machines:
        (host.root / "etc/blixard/manifest.json").write_text(json.dumps(wanted | {"vms": {}}))
    start_all()
    wait_for_cluster(machines)
    for host in (beta, gamma):
        host.succeed(
            f"modprobe loop && truncate -s 320M {BACKING} && mkfs.xfs -q {BACKING}",
            f"mkdir -p {VMS} && mount -o loop,uquota {BACKING} {VMS} && chmod 711 {VMS}",
        )
    apply(alpha, wanted)
    boot = wait_for_answer(alpha, "shop-0")
    primary, standby = wait_until_in_sync(machines, "shop-0")
    sql(alpha, "shop-0", "CREATE TABLE orders (id INTEGER, data BLOB); CREATE TABLE filler (data BLOB)")
    insert(3)

with subtest("an exceeded quota pauses the guest, which resumes once it is raised"):
    primary.succeed(f"xfs_quota -x -c 'limit bhard=1k blixard-vm' {VMS}")
    keep_writing(alpha)
    assert "disk is full" in wait_for_state(alpha, "shop-0", "paused")["reason"]
    wait_for("the problem", codes, lambda seen: "disk-full" in seen)
    assert "disk-failed" not in codes()
    alpha.execute("systemctl stop writer")  # it may have ended
    primary.succeed(f"xfs_quota -x -c 'limit bhard=0 blixard-vm' {VMS}")
    wait_for_state(alpha, "shop-0", "running")
    assert wait_for_answer(alpha, "shop-0") == boot
    assert wait_until_in_sync(machines, "shop-0") == (primary, standby)

with subtest("the device fails under the writing guest, which restarts on its standby"):
    insert(3)
    keep_writing(alpha)
    # Every request beyond the end of a device fails.
    device = primary.succeed(f"losetup --associated {BACKING} --output NAME --noheadings").strip()
    primary.succeed(f"truncate -s 4K {BACKING} && losetup --set-capacity {device}")
    wait_for("the restart", lambda: row(status(alpha)["vms"], "instance", "shop-0").get("node"),
             lambda on: on == standby.name)
    assert wait_for_answer(alpha, "shop-0") != boot
    assert_all_rows()
    wait_for("the problem", codes, lambda seen: "disk-failed" in seen)
    assert len(heartbeats.runs("shop-0")) == 2
