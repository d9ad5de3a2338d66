"""Test copies of a database in use affect nothing, catch an update that fails only on its data, and open its backups."""

import shutil
import socket
import threading
import urllib.request

from network import BRIDGE

hosts = [alpha, beta, gamma]
MIGRATION = "CREATE UNIQUE INDEX IF NOT EXISTS one_each ON orders (item)"
ETH_P_ALL = 3


class Writer(threading.Thread):
    """Inserts numbered rows, and never retries."""

    def __init__(self):
        super().__init__(daemon=True)
        self.acknowledged, self.lost, self._over = 0, [], threading.Event()

    def run(self):
        client = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        while not self._over.wait(1):
            insert = f"INSERT INTO visits VALUES ({self.acknowledged})".encode()
            try:
                client.open(f"http://{address('shop-0')}/cgi-bin/sql", insert, timeout=MAX_WAIT).close()
                self.acknowledged += 1
            except OSError as error:
                self.lost.append(error)

    def end(self):
        before = self.acknowledged
        wait_for("a further write", lambda: self.acknowledged, lambda count: count > before)
        self._over.set()
        self.join()


def has_captured(capture, *addresses):
    """Returns whether a frame since the last call contains each of these addresses."""
    frames = []
    try:
        while True:
            frames.append(capture.recv(2048, socket.MSG_DONTWAIT))
    except BlockingIOError:
        return [any(socket.inet_aton(ip) in frame for frame in frames) for ip in addresses]


def with_runner(runner):
    return wanted | {"vms": {"shop": wanted["vms"]["shop"] | {"runners": [runner]}}}


def change_runner(runner, change):
    (changed,) = {add_changed_runner(host, runner, change) for host in hosts}
    return changed


def rehearse(changed):
    """Returns the exit status, and the result for shop-0."""
    other.succeed(f"cat > /run/next.json <<'END'\n{json.dumps(changed)}\nEND")
    code, output = other.execute("blixard plan --rehearse --json /run/next.json", timeout=MAX_WAIT)
    (result,) = json.loads(output)["rehearsals"]
    return code, result


def boot_tests():
    backups = json.loads(other.succeed("blixard volume backups shop --json", timeout=MAX_WAIT))["backups"]
    return [backup["bootTest"] and (backup["bootTest"]["failure"] or "passed") for backup in backups]


with subtest("a copy has the present data, and neither its writes nor its packets leave it"):
    start_all()
    wait_for_cluster(hosts)
    network.attach_rig()
    primary, other = wait_until_in_sync(hosts, "shop-0")
    wanted = manifest(other)
    sql(other, "shop-0", "CREATE TABLE visits (number); CREATE TABLE orders (item); INSERT INTO orders VALUES (1), (1)")
    hypervisor = process(primary, "shop-0")
    writer = Writer()
    writer.start()
    capture = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL))
    capture.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 24)
    capture.bind((BRIDGE, 0))
    vandalise = ("sqlite3 /data/database 'SELECT count(*) FROM orders; DROP TABLE orders; DROP TABLE visits'; sync; "
                 "arping -c 1 -w 1 -I eth0 192.168.1.77 >/dev/null; "
                 "ping -c 1 -W 1 192.168.1.1 >/dev/null || echo alone; exit 7")
    code, output = other.execute(f"blixard vm try shop -- {shlex.quote(vandalise)} 2>&1", timeout=MAX_WAIT)
    assert code == 7 and output.endswith("the copy is ready\n2\nalone\n"), (code, output)
    assert has_captured(capture, "192.168.1.77") == [False]
    primary.execute("ping -c 1 -W 1 192.168.1.78")
    assert has_captured(capture, "192.168.1.78") == [True], "the capture sees the host of the copy"
    capture.close()
    assert "as a test copy of shop-0" in other.succeed("blixard events")

with subtest("an update that fails on the data is caught, with its log, and passes once the data is fixed"):
    primary.succeed("mkdir -p /srv/backup")
    files = "cd /data; touch -d 2020-01-02 old; chown 7:8 old; chmod 664 old; ln -s /gone link; sync"
    other.succeed(f"blixard ssh shop '{files}'")
    other.succeed("blixard volume backup shop", timeout=MAX_WAIT)
    (runner,) = {add_migrating_runner(host, wanted["vms"]["shop"]["runners"][0], MIGRATION) for host in hosts}
    updated = with_runner(runner)
    code, result = rehearse(updated)
    assert (code, result["result"]) == (4, "failed") and "UNIQUE constraint failed" in " ".join(result["log"]), result
    sql(other, "shop-0", "DELETE FROM orders WHERE rowid > 1")
    code, result = rehearse(updated)
    assert (code, result["result"]) == (0, "passed"), result

with subtest("an update that renames a volume fails, because it would start without the data"):
    renamed = change_runner(wanted["vms"]["shop"]["runners"][0], "sed -i s/data.img/new.img/g bin/microvm-run")
    code, result = rehearse(with_runner(renamed))
    assert (code, result["result"]) == (4, "failed") and 'the unused "data.img"' in result["message"], result
    listed = change_runner(renamed, """echo '#: volume {"image": "new.img"}' > bin/blixard-volumes""")
    refusal = other.fail(f"blixard vm try shop --runner {listed} true 2>&1")
    assert 'the unused "data.img"' in refusal and "`mv " not in refusal, refusal

with subtest("the original has lost no request and no write, and its copy is still in sync"):
    writer.end()
    assert not writer.lost and process(primary, "shop-0") == hypervisor, writer.lost
    counts = "SELECT count(*) FROM visits; SELECT count(*) FROM sqlite_master WHERE name = 'one_each'"
    assert sql(other, "shop-0", counts).split() == [str(writer.acknowledged), "0"]
    other.succeed("blixard volume verify shop --standby", timeout=MAX_WAIT)

with subtest("one command gets a directory back from a backup"):
    other.succeed("blixard cp --backup -r shop:/data /run/restored", timeout=MAX_WAIT)
    assert other.succeed("sqlite3 /run/restored/database 'SELECT count(*) FROM orders'").strip() == "2"
    kept = other.succeed("cd /run/restored; stat -c '%u:%g %a' old; date -r old +%F; readlink link")
    assert kept.split() == ["7:8", "664", "2020-01-02", "/gone"], kept

with subtest("a backup that the current system cannot boot is a problem until a later one passes its scheduled test"):
    apply(other, updated)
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
    primary.succeed("truncate --size 1M $(ls /srv/backup/shop-0/*/data.img | tail -n 1)")
    assert "damaged" in other.fail("blixard vm try shop --backup true 2>&1")
    wait_for_problem(other, "backup-damaged")

with subtest("a suspension of the original ends a copy, which could no longer read its disks"):
    primary.succeed("systemd-run --unit try sh -c 'exec blixard vm try shop tail -f /dev/null > /run/try.log 2>&1'")
    primary.wait_until_succeeds("grep 'the copy is ready' /run/try.log", timeout=MAX_WAIT)
    network.partition(*[[host.name] for host in hosts])
    primary.wait_until_fails("systemctl is-active 'blixard-trial@*'", timeout=MAX_WAIT)
    network.heal()
    primary.wait_until_succeeds("grep 'the original was suspended' /run/try.log", timeout=MAX_WAIT)
