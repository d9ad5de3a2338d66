"""Clients with one address and no retries, in a guest and on the LAN, through an update, a drain and a rolling reboot."""

import socket
import threading

import manifests
import tunnels
from services import FLOATING, Client, Holders, request

REQUESTS = int(os.environ.get("BLIXARD_REQUESTS", "1"))  # at least, of each client in each kind of operation
INTERVAL = 0.1 if REQUESTS == 1 else 0.002
FAST_PORT = 7081

time_limit(240 + REQUESTS // 5)
hosts = [alpha, beta, gamma]
tunnels.prepare(hosts)
manifests.remove(hosts)
network.attach_rig()
holders = Holders(hosts, FLOATING)


def inside(instance, command):
    return alpha.succeed(f"blixard ssh {instance} {shlex.quote(command)}", timeout=MAX_WAIT)


def spawn(instance, command):
    inside(instance, f"setsid sh -c {shlex.quote(command)} > /dev/null 2>&1 < /dev/null &")


def read(name):
    return alpha.wait_until_succeeds(f"curl --silent --fail --max-time 10 http://{name}", timeout=MAX_WAIT)


def service(vm):
    return row(status(alpha)["services"], "vm", vm)


def wait_until_settled():
    wait_for("the cluster", lambda: status(alpha), lambda seen: seen["healthy"] and not seen["updates"]
             and not seen["reboots"] and all(vm["state"] == "running" and not vm["migration"] for vm in seen["vms"]))


def wait_for_echoes():
    for client in ("web-0", "cache-0"):
        before = len(read(f"{client}.backend.internal/echoes"))
        wait_for(client, lambda name=client: len(read(f"{name}.backend.internal/echoes")) - 2, before.__lt__)


with subtest("connections to services survive the migration of their client and of their replica"):
    start_all()
    wait_for_cluster(hosts)
    wait_for_leases(alpha)
    wanted = manifest(alpha)
    wanted["vms"] = {name: tunnels.attached(hosts, name, spec) for name, spec in wanted["vms"].items()}
    ports = [{"address": FLOATING, "port": 80, "guestPort": FAST_PORT}, {"port": 8080, "guestPort": 80}]
    internal = {"network": "backend", "internal": True}
    wanted["services"] = {"web": internal | {"publish": ports, "leaveSeconds": 300}, "cache": internal}
    apply(alpha, wanted)
    wait_until_settled()
    for instance in ("web-0", "web-1", "cache-0"):
        spawn(instance, "touch /www/echoes; nc -l -p 7 -e cat")
    for client, vm in (("web-0", "cache"), ("cache-0", "web")):
        read(f"{vm}.backend.internal/")
        spawn(client, f"while echo; do sleep 0.2; done | nc {service(vm)['address']} 7 >> /www/echoes")
    wait_for_echoes()
    migrate(alpha, "cache-0", next(host for host in hosts if not is_active(host, "cache-0")))
    wait_for_echoes()

with subtest("a host skips a replica that refuses its probes, until that accepts one"):
    ip = wait_for_state(alpha, "web-1", "running")["addresses"][0]
    entry = next(host for host in (beta, gamma) if not is_active(host, "web-1"))

    def responses():
        return str([request(f"192.168.1.{hosts.index(entry) + 1}", 8080) for _ in range(2)])

    entry.succeed("nft 'table ip closed { chain out { type filter hook output priority 0;"
                  f" ip daddr {ip} tcp dport 80 reject with tcp reset; }}; }}'")
    assert f"{ip}:80" in wait_for_problem(alpha, "service-degraded")["message"]
    entry.succeed("systemctl restart blixard-taps")
    assert "web-1" not in responses()
    entry.succeed("nft delete table ip closed")
    wait_for("web-1 to return", responses, lambda two: "web-1" in two)

with subtest("a replica leaves before it stops, and completes its open requests"):
    open_requests = [socket.create_connection(("192.168.1.1", 8080), MAX_WAIT) for _ in range(2)]
    alpha.succeed("blixard vm restart web-1 --no-wait")
    wait_for("web-1 to leave", lambda: [request("192.168.1.1", 8080) for _ in range(2)], lambda two: "web-1" not in str(two))
    wait_for_echoes()
    for connection in open_requests:
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
    assert "web-1 answers" in str([connection.makefile().read() for connection in open_requests])
    assert service("web")["ready"] == ["web-0"]
    del wanted["services"]["web"]["leaveSeconds"]
    apply(alpha, wanted)
    wait_until_settled()


def update():
    web = wanted["vms"]["web"]
    for replica, runner in enumerate(web["runners"]):
        (web["runners"][replica],) = {add_changed_runner(host, runner, "echo >> share/microvm/note") for host in hosts}
    apply(alpha, wanted)


def drain():
    for host in {wait_for_state(alpha, "web-0", "running")["node"], *holders.now()}:
        alpha.succeed(f"blixard node drain {host} --yes", timeout=MAX_WAIT)
        assert host not in holders.now()
        alpha.succeed(f"blixard node uncordon {host}")


def reboot():
    def power_on_again(host):
        host.wait_for_shutdown(3 * MAX_WAIT)
        host.start()

    threads = [threading.Thread(target=power_on_again, args=[host], daemon=True) for host in hosts]
    for thread in threads:
        thread.start()
    alpha.succeed("blixard rollout reboot --yes")
    for thread in threads:
        thread.join()
    wait_for_cluster(hosts)


def inner_counts():
    return [int(count) for count in wait_for("a request", lambda: read("cache-0.backend.internal/counts"), bool).split()]


spawn("cache-0", f"requests {service('web')['address']} {FAST_PORT} {INTERVAL * 1e6:.0f} > /www/counts 2> /dev/console")
for operation in (update, drain, reboot):
    with subtest(f"no request is lost: {operation.__name__}"):
        outer, (before, _) = Client(FLOATING, 80, INTERVAL), inner_counts()
        began = time.monotonic()
        outer.start()
        succeeded = before
        while min(outer.succeeded, succeeded - before) < REQUESTS:
            operation()
            wait_until_settled()
            # The request that is open now must end too.
            succeeded, lost = wait_for("the next request", inner_counts, inner_counts().__ne__)
        outer.end()
        moves = [at for at, names in holders.changes if at > began and names]
        print(f"    from a guest: {succeeded - before} succeeded, {lost} lost; from the LAN: {outer.succeeded} succeeded,"
              f" {len(outer.lost)} open in {len(moves)} moves of the address, slowest {outer.slowest:.2f} s", flush=True)
        assert lost == 0
        # Each move may end the one request that is open.
        for start, end in outer.lost:
            causes = [at for at in moves if start - 1 < at < end + 1]
            assert causes, (outer.lost, moves)
            moves.remove(causes[0])
holders.check()
