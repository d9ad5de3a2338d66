"""Test copies of a database's backups return its files, and show whether the current system can boot them."""

import shutil

hosts = [alpha, beta, gamma]
MIGRATION = "CREATE UNIQUE INDEX IF NOT EXISTS one_each ON orders (item)"


def with_runner(runner):
    return wanted | {"vms": {"shop": wanted["vms"]["shop"] | {"runners": [runner]}}}


def change_runner(runner, change):
    (changed,) = {add_changed_runner(host, runner, change) for host in hosts}
    return changed


def boot_tests():
    backups = json.loads(other.succeed("blixard volume backups shop --json", timeout=MAX_WAIT))["backups"]
    return [backup["bootTest"] and (backup["bootTest"]["failure"] or "passed") for backup in backups]


with subtest("one command gets a directory back from a backup"):
    start_all()
    wait_for_cluster(hosts)
    primary, other = wait_until_in_sync(hosts, "shop-0")
    wanted = manifest(other)
    sql(other, "shop-0", "CREATE TABLE orders (item); INSERT INTO orders VALUES (1), (1)")
    primary.succeed("mkdir -p /srv/backup")
    files = "cd /data; touch -d 2020-01-02 old; chown 7:8 old; chmod 664 old; ln -s /gone link; sync"
    other.succeed(f"blixard ssh shop '{files}'")
    other.succeed("blixard volume backup shop", timeout=MAX_WAIT)

    other.succeed("blixard cp --backup -r shop:/data /run/restored", timeout=MAX_WAIT)
    assert other.succeed("sqlite3 /run/restored/database 'SELECT count(*) FROM orders'").strip() == "2"
    kept = other.succeed("cd /run/restored; stat -c '%u:%g %a' old; date -r old +%F; readlink link")
    assert kept.split() == ["7:8", "664", "2020-01-02", "/gone"], kept

with subtest("a backup that the current system cannot boot is a problem until a later one passes its scheduled test"):
    sql(other, "shop-0", "DELETE FROM orders WHERE rowid > 1")
    (runner,) = {add_migrating_runner(host, wanted["vms"]["shop"]["runners"][0], MIGRATION) for host in hosts}
    apply(other, with_runner(runner))
    wait_for("the update", lambda: status(other), lambda seen: not seen["updates"] and seen["healthy"]
             and seen["vms"][0]["runner"] == runner)
    primary, other = wait_until_in_sync(hosts, "shop-0")
    code, output = other.execute("blixard volume verify shop --boot", timeout=MAX_WAIT)
    assert code == 4 and "UNIQUE constraint failed" in output, (code, output)
    assert "has failed its boot test" in wait_for_problem(other, "backup-test-failed")["message"]
    other.succeed("blixard volume backup shop", timeout=MAX_WAIT)
    assert boot_tests() == ["the guest has powered off, rebooted or crashed", None]
    primary.succeed("systemctl start blixard-backup-boot", timeout=MAX_WAIT)
    assert boot_tests() == [None, "passed"]
    wait_for_health(other)

with subtest("a host without the volumes tests a backup, and says that it cannot record the result"):
    (third,) = set(hosts) - {primary, other}
    shutil.copytree(primary.root / "srv/backup", third.root / "srv/backup")
    output = other.succeed(f"blixard volume verify shop --boot --on {third.name} 2>&1", timeout=MAX_WAIT)
    assert "the result is not recorded" in output, output

with subtest("a backup is not tested if the present data does not boot either, and the earlier result is dropped"):
    sql(other, "shop-0", "DROP INDEX one_each; INSERT INTO orders VALUES (1)")
    other.succeed("blixard volume backup shop", timeout=MAX_WAIT)
    code, output = other.execute("blixard volume verify shop --boot", timeout=MAX_WAIT)
    assert code == 3 and "not tested" in output, (code, output)
    assert boot_tests() == [None, None, None]
    sql(other, "shop-0", "DELETE FROM orders WHERE rowid > 1")

with subtest("a backup from before a rename opens under the new name, and is not tested while that is unknown"):
    renamed = change_runner(wanted["vms"]["shop"]["runners"][0], "sed -i s/data.img/new.img/g bin/microvm-run")
    other.succeed("blixard vm stop shop --wait", timeout=MAX_WAIT)
    apply(other, with_runner(change_runner(renamed, "sed -i 's/-s 32M/-s 32768K/' bin/microvm-run")))
    code, output = other.execute("blixard volume verify shop --boot", timeout=MAX_WAIT)
    assert code == 3 and "uses no image of the backup" in output, (code, output)
    apply(other, with_runner(renamed))
    primary.succeed("cd /var/lib/blixard/vms/shop-0; mv data.img new.img")
    other.succeed("blixard vm start shop --wait", timeout=MAX_WAIT)
    count = "sqlite3 /data/database 'SELECT count(*) FROM orders'"
    assert other.succeed(f"blixard vm try shop --backup -- {shlex.quote(count)}", timeout=MAX_WAIT).strip() == "2"
    code, output = other.execute(f"blixard volume verify shop --boot --on {third.name}", timeout=MAX_WAIT)
    assert code == 3 and 'the unused "data.img"' in output and '"new.img" is not in' in output, (code, output)

with subtest("damage that a copy finds in a backup is reported"):
    primary.succeed("rm $(ls /srv/backup/shop-0/*/data.img/* | tail -n 1)")
    assert "damaged" in other.fail("blixard vm try shop --backup true 2>&1")
    wait_for_problem(other, "backup-damaged")
