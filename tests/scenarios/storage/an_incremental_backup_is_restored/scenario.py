"""Incremental backups of a running database share their unchanged pieces, and each restores the rows of its own time."""

ROWS = "SELECT item FROM orders ORDER BY rowid"
IMAGE = "/var/lib/blixard/vms/shop-0/data.img"


def back_up():
    """Returns the name of the new backup."""
    alpha.succeed("blixard volume backup shop", timeout=MAX_WAIT)
    return max(backup["name"] for backup in json.loads(alpha.succeed("blixard volume backups shop --json"))["backups"])


with subtest("a running database is backed up"):
    start_all()
    wait_for_cluster([alpha])
    alpha.succeed("mkdir -p /srv/backup")
    wait_for_state(alpha, "shop-0", "running")
    # The large row fills pieces that the next commit leaves alone.
    sql(alpha, "shop-0", "CREATE TABLE orders (item); CREATE TABLE files AS SELECT randomblob(5000000)")
    sql(alpha, "shop-0", "INSERT INTO orders VALUES ('first')")
    first = back_up()

with subtest("the next backup links the unchanged pieces without reading them, and equals the image"):
    sql(alpha, "shop-0", "INSERT INTO orders VALUES ('second')")
    # The rows do not depend on every changed piece, so the whole image is compared. The guest must not write meanwhile.
    alpha.succeed("blixard ssh shop 'mount -o remount,ro /data'", timeout=MAX_WAIT)
    second = back_up()
    directory = f"/srv/backup/shop-0/{second}"
    assert alpha.succeed(f"find {directory} -type f -links 2")
    assert not json.loads(alpha.succeed(f"cat {directory}/backup.json"))["incremental"]["verified"]
    assemble = 'for piece in *; do dd if="$piece" of=/run/data.img bs=2M seek="$(expr "${piece%-*}" + 0)" conv=notrunc; done'
    alpha.succeed(f"truncate --reference {IMAGE} /run/data.img", f"cd {directory}/data.img; {assemble}")
    alpha.succeed(f"cmp /run/data.img {IMAGE}")
    alpha.succeed("blixard ssh shop 'mount -o remount,rw /data'", timeout=MAX_WAIT)

with subtest("each backup restores its own rows"):
    sql(alpha, "shop-0", "INSERT INTO orders VALUES ('discarded')")
    for backup, rows in {second: ["first", "second"], first: ["first"]}.items():
        alpha.succeed(f"blixard volume restore shop --at {backup} --restart", timeout=MAX_WAIT)
        assert sql(alpha, "shop-0", ROWS).split() == rows
