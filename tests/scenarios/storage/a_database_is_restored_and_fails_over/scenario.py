"""A database on a replicated volume is restored from a backup, and its standby takes over with the restored rows."""

hosts = [alpha, beta, gamma]
ROWS = "SELECT item FROM orders ORDER BY rowid"

with subtest("a running database is backed up"):
    start_all()
    wait_for_cluster(hosts)
    primary, standby = wait_until_in_sync(hosts, "shop-0")
    sql(standby, "shop-0", "CREATE TABLE orders (item); INSERT INTO orders VALUES ('backed-up')")
    primary.succeed("mkdir -p /srv/backup")
    standby.succeed("blixard volume backup shop", timeout=MAX_WAIT)

with subtest("a restore discards later rows"):
    sql(standby, "shop-0", "INSERT INTO orders VALUES ('discarded')")
    standby.succeed("blixard volume restore shop --restart --yes", timeout=MAX_WAIT)
    assert sql(standby, "shop-0", ROWS) == "backed-up"

with subtest("the standby takes over with the restored rows and every later commit"):
    primary, standby = wait_until_in_sync(hosts, "shop-0")
    sql(standby, "shop-0", "INSERT INTO orders VALUES ('replicated')")
    primary.crash()
    assert wait_for_vm([host for host in hosts if host is not primary], "shop-0") is standby
    assert sql(standby, "shop-0", ROWS).split() == ["backed-up", "replicated"]
