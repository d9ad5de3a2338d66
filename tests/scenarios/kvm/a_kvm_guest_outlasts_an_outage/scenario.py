"""A KVM guest under fsync load keeps its boot and an open TCP connection through a minute without a network."""

import socket
import threading

from observer import now

INSTANCE = "shop-0"
ECHO_PORT = 7
OUTAGE_SECONDS = 60


def start_load(host):
    request = f"curl --silent http://{address(INSTANCE)}/cgi-bin/sql --data-binary '{'INSERT INTO orders VALUES (1);' * 20}'"
    host.succeed(f"systemd-run --unit=load sh -c {shlex.quote(f'while true; do {request}; done')}")


def wait_until_suspended(host):
    wait_for("the suspension", lambda: is_suspended(host, INSTANCE), bool)


with subtest("the guest commits all the time, with a copy in sync"):
    start_all()
    wait_for_cluster(machines)
    boot = wait_for_answer(alpha, INSTANCE)
    primary, standby = wait_until_in_sync(machines, INSTANCE)
    sql(alpha, INSTANCE, "CREATE TABLE orders (id INTEGER)")
    start_load(primary)

with subtest("it is suspended during the outage, also while systemd is reloaded"):
    connection = socket.create_connection((address(INSTANCE), ECHO_PORT), timeout=MAX_WAIT)
    connection.sendall(b"before")
    assert connection.recv(100) == b"before"
    ends = now() + OUTAGE_SECONDS * SLOWDOWN
    network.partition(*[[host.name] for host in machines])
    wait_until_suspended(primary)
    primary.succeed("systemctl daemon-reload", "systemctl daemon-reexec")
    silent_since = now()
    threading.Event().wait(ends - now())
    assert heartbeats.runs(INSTANCE)[-1].end < silent_since

with subtest("it resumes with its boot, its connection and its rows"):
    network.heal()
    healed = now()
    connection.sendall(b"after")
    assert connection.recv(100) == b"after"
    print(f"    the connection continued {(now() - healed) / SLOWDOWN:.1f} host seconds after the outage", flush=True)
    assert wait_for_answer(alpha, INSTANCE) == boot
    primary.succeed("systemctl stop load")
    assert wait_until_in_sync(machines, INSTANCE) == (primary, standby)
    rows = sql(alpha, INSTANCE, "PRAGMA busy_timeout = 60000; PRAGMA integrity_check; SELECT count(*) > 0 FROM orders")
    assert rows.split()[1:] == ["ok", "1"], rows

with subtest("after a failover it dies with its fence, without executing again"):
    network.partition([primary.name], [alpha.name, standby.name])
    wait_until_suspended(primary)
    assert wait_for_vm([alpha, standby], INSTANCE) is standby
    primary.succeed("systemctl kill --kill-whom=main --signal=KILL blixard-fence.service")
    wait_for("the old copy to be gone", lambda: is_active(primary, INSTANCE), lambda active: not active)
    assert len(heartbeats.runs(INSTANCE)) == 2
