"""Incremental backups of a running database share their unchanged pieces, and each restores the rows of its own time."""

ROWS = "SELECT item FROM orders ORDER BY rowid"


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

with subtest("the next backup shares the pieces that have not changed"):
    sql(alpha, "shop-0", "INSERT INTO orders VALUES ('second')")
    second = back_up()
    assert alpha.succeed(f"find /srv/backup/shop-0/{second} -type f -links 2")

with subtest("each backup restores its own rows"):
    sql(alpha, "shop-0", "INSERT INTO orders VALUES ('discarded')")
    for backup, rows in {second: ["first", "second"], first: ["first"]}.items():
        alpha.succeed(f"blixard volume restore shop --at {backup} --restart", timeout=MAX_WAIT)
        assert sql(alpha, "shop-0", ROWS).split() == rows
