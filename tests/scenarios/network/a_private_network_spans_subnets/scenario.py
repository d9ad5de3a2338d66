"""Real guests in two subnets talk by name, and a database keeps its connection in a migration and its rows in a failover."""

import tunnels
from manifests import without_vms
from networking.router import OUTSIDE, Router

DATABASE = "orders-0.backend.internal"
SECRET = "plain-text-of-a-row"
CONFIGURE = """#!/bin/sh
[ "$1" = bound ] || exit 0
ip link set eth0 mtu $mtu && ip route add default via $router && echo nameserver $dns > /etc/resolv.conf
echo "lease: $ip/$mask $mtu $domain"
"""

hosts = [alpha, beta, gamma]
router = Router(hosts, far=gamma)
tunnels.prepare(hosts)


def inside(vm, command):
    return alpha.succeed(f"blixard ssh {vm} {shlex.quote(command)}", timeout=MAX_WAIT)


def query(statements):
    return inside("web", f"wget -q -O - --post-data {shlex.quote(statements)} http://{DATABASE}/cgi-bin/sql").strip()


def wait_for_database():
    alpha.wait_until_succeeds(f"curl --silent --fail --max-time 5 http://{DATABASE}/cgi-bin/sql --data 'SELECT 1'")


def confirmed_rows():
    """Returns the number of rows that the open connection has last reported."""
    return int(alpha.succeed(f"curl --silent --fail http://{web}/rows | tail -n 1").strip() or 0)


def wait_for_more_rows():
    before = confirmed_rows()
    return wait_for("the connection to write", confirmed_rows, lambda rows: rows > before + 1)


with subtest("guests pass their checks, and get their address, MTU, gateway and resolver by DHCP"):
    with without_vms(hosts):
        start_all()
    lead_from(alpha, hosts)
    wait_for("the leases", lambda: status(alpha)["nodes"], lambda nodes: all(one["lease"] == "armed" for one in nodes))
    router.capture()
    wanted = manifest(alpha)
    apply(alpha, wanted | {"vms": {name: tunnels.attached(hosts, name, spec) for name, spec in wanted["vms"].items()}})
    (web,), (orders,) = (wait_for_state(alpha, instance, "running")["addresses"] for instance in ("web-0", "orders-0"))
    for vm, ip in (("web", web), ("orders", orders)):
        said = inside(vm, f"echo {shlex.quote(CONFIGURE)} > /bin/lease; chmod +x /bin/lease; udhcpc -q -n -s /bin/lease")
        assert f"lease: {ip}/24 1370 backend.internal" in said, said
    assert f"backend: {orders} {DATABASE}" in alpha.succeed("blixard vm show orders")

with subtest("names resolve in guests and on hosts, and guests reach the outside from their host's address"):
    alpha.succeed(f"echo {OUTSIDE} outside.example >> /etc/hosts")
    alpha.wait_until_succeeds("resolvectl query outside.example")
    assert inside("web", "nc outside.example 80") == "192.168.1.1"
    assert "web-0" in gamma.wait_until_succeeds("curl --silent --fail --max-time 5 http://web-0.backend.internal/")
    wait_for_database()
    query("CREATE TABLE orders (text)")

with subtest("a guest reaches only the declared port of its own host, and of one in the other subnet"):
    for host, ip in {alpha: "192.168.1.1", gamma: "192.168.2.3"}.items():
        for port in (443, 444):
            host.succeed(f"systemd-run socat TCP4-LISTEN:{port},fork EXEC:hostname")
            assert alpha.wait_until_succeeds(f"socat -u TCP:{ip}:{port} -", timeout=MAX_WAIT).strip() == host.name
        said = inside("web", f"nc {ip} 443; nc -w 1 {ip} 444 || echo blocked")
        assert said.split() == [host.name, "blocked"], said

with subtest("a connection between guests survives migrations to the other subnet and back"):
    # By default, SQLite does not flush the removal of its journal, and would roll the last row back.
    server = "sqlite3 -cmd '.timeout 60000' -cmd 'PRAGMA synchronous = EXTRA' /data/database"
    inside("orders", f"setsid nc -l -p 5432 -e {server} > /dev/null 2>&1 < /dev/null &")
    insert = f"INSERT INTO orders VALUES ('{SECRET}'); SELECT count(*) FROM orders;"
    client = f"while echo {shlex.quote(insert)}; do sleep 0.3; done | nc {DATABASE} 5432"
    inside("web", f"touch /www/rows; setsid sh -c {shlex.quote(client)} >> /www/rows 2> /dev/null < /dev/null &")
    wait_for_more_rows()
    for _ in range(2):
        _, standby = wait_until_in_sync(hosts, "orders-0")
        migrate(alpha, "orders-0", standby)
        wait_for_more_rows()
        assert inside("orders", f"nc {OUTSIDE} 80") == {beta: "192.168.1.2", gamma: "192.168.2.3"}[standby]

with subtest("the database fails over to the other subnet with its name and every row"):
    primary, standby = wait_until_in_sync(hosts, "orders-0")
    primary.crash()
    shown = wait_for("the failover", lambda: row(status(alpha)["vms"], "instance", "orders-0"),
                     lambda vm: (vm.get("node"), vm.get("state")) == (standby.name, "running"))
    assert shown["addresses"] == [orders]
    # One packet, without a retry.
    inside("web", f"ping -c 1 {DATABASE}")
    wait_for_database()
    assert (found := int(query("SELECT count(*) FROM orders"))) >= confirmed_rows(), (found, confirmed_rows())

with subtest("the router has seen no plain text"):
    assert any(frame[36:38] == (7425).to_bytes(2) for frame in router.frames)
    assert not any(SECRET.encode() in frame or b"web-0 answers" in frame for frame in router.frames)
