"""Test copies of a database in use affect nothing, and catch an update that fails only on its data."""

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
    code, output = other.execute("blixard plan --rehearse --vm shop --json /run/next.json")
    (result,) = json.loads(output)["rehearsals"]
    return code, result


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
    (runner,) = {add_migrating_runner(host, wanted["vms"]["shop"]["runners"][0], MIGRATION) for host in hosts}
    updated = with_runner(runner)
    code, result = rehearse(updated)
    assert (code, result["result"]) == (4, "failed") and "UNIQUE constraint failed" in " ".join(result["log"]), result
    with_web = updated | {"vms": updated["vms"] | {"web": wanted["vms"]["shop"]}}
    other.succeed(f"cat > /run/next.json <<'END'\n{json.dumps(with_web)}\nEND")
    assert "Nothing to rehearse" in other.succeed("blixard plan --rehearse --vm web /run/next.json 2>&1")
    assert "no VM named wbe" in other.fail("blixard plan --rehearse --vm wbe /run/next.json 2>&1")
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

with subtest("a suspension of the original ends a copy, which could no longer read its disks"):
    primary.succeed("systemd-run --unit try sh -c 'exec blixard vm try shop tail -f /dev/null > /run/try.log 2>&1'")
    primary.wait_until_succeeds("grep 'the copy is ready' /run/try.log", timeout=MAX_WAIT)
    network.partition(*[[host.name] for host in hosts])
    primary.wait_until_fails("systemctl is-active 'blixard-trial@*'", timeout=MAX_WAIT)
    network.heal()
    primary.wait_until_succeeds("grep 'the original was suspended' /run/try.log", timeout=MAX_WAIT)
