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
    assert alpha.succeed(f"find {directory} -name '*.patch.zst'")
    alpha.succeed(f"blixard volume extract {directory}/data.img /run/data.img", f"cmp /run/data.img {IMAGE}")
    alpha.succeed("blixard ssh shop 'mount -o remount,rw /data'", timeout=MAX_WAIT)

with subtest("each backup restores its own rows"):
    sql(alpha, "shop-0", "INSERT INTO orders VALUES ('discarded')")
    for backup, rows in {second: ["first", "second"], first: ["first"]}.items():
        alpha.succeed(f"blixard volume restore shop --at {backup} --restart", timeout=MAX_WAIT)
        assert sql(alpha, "shop-0", ROWS).split() == rows

with subtest("an image is extracted from a damaged backup, without a cluster"):
    alpha.succeed("systemctl stop blixard.service", f"rm {directory}/data.img/00000001-*")
    code, said = alpha.execute(f"blixard volume extract --json {directory}/data.img /run/damaged.img")
    assert (code, json.loads(said)["damaged"]) == (1, [{"start": 2 << 20, "end": 4 << 20}]), (code, said)
    alpha.succeed("cmp --bytes 2M /run/{data,damaged}.img", "cmp --ignore-initial 4M /run/{data,damaged}.img")
