"""A provider's address follows a VM between subnets. The VM sees its clients' addresses, and sends from that address."""

import socket
import threading

import services
import tunnels
from image import put
from network import run
from networking.router import OUTSIDE, Router
from services import Holders, request
from stand_ins import StandIn

PUBLIC = "203.0.113.10"
TOKEN = "token-of-the-provider"
DEPARTURES = ["node drain beta", "vm move mail --to gamma"]
ROUTE = f"""#!/bin/sh
echo "$(cat "$CREDENTIALS_DIRECTORY/token") $BLIXARD_ADDRESS" | /usr/bin/socat -t 60 - TCP:{OUTSIDE}:81 | grep -q routed
"""

hosts = [alpha, beta, gamma]
Router(hosts, far=gamma)
tunnels.prepare(hosts)
services.prepare(hosts)
holders = Holders(hosts, PUBLIC)
provider_responds = threading.Event()
for host in hosts:
    put(host.root / "opt/route", ROUTE, 0o555)
    put(host.root / "etc/provider-token", TOKEN, 0o400)


def route_to(ip):
    run("ip", "route", "replace", PUBLIC, "via", ip, "src", OUTSIDE)


def provide(listener):
    """Routes the address to each caller with the token. It may ignore all calls instead."""
    ignored = []
    while True:
        connection, (caller, _) = listener.accept()
        if not provider_responds.is_set():
            ignored.append(connection)
            continue
        with connection:
            if connection.makefile().readline() == f"{TOKEN} {PUBLIC}\n":
                route_to(caller)
                connection.sendall(b"routed\n")


def boot(guest, observer, other_than=None):
    """Boots a guest on its host. It responds with its own name and the client's address."""
    def place():
        return [host for host in hosts if host is not other_than and is_active(host, f"{guest.name}-0")]

    (host,) = wait_for(f"{guest.name} to start", place, bool)
    guest.boot(host, row(status(observer)["vms"], "instance", f"{guest.name}-0")["addresses"][0])
    for listener in ("TCP4-LISTEN", "UDP4-RECVFROM"):
        server = f"socat {listener}:80,fork 'SYSTEM:read _; echo {guest.name} $SOCAT_PEERADDR'"
        host.succeed(f"systemd-run --expand-environment=no {guest.inside(server)}")
    wait_for_state(observer, f"{guest.name}-0", "running")
    return host


def result(port):
    try:
        return request(PUBLIC, port, 1).strip()
    except OSError as error:
        return type(error).__name__


def wait_for_result(port, expected):
    wait_for(f"port {port}", lambda: result(port), lambda text: text.startswith(expected))


def wait_for_status(field, expected):
    wait_for(expected, lambda: str(status(alpha)[field]), lambda text: expected in text)


def plan(command):
    return " ".join(alpha.succeed(f"blixard {command} --dry-run 2>&1").split())


def check_addresses():
    wait_for_result(25, "mail")
    assert result(25) == f"mail {OUTSIDE}"
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(MAX_WAIT)
        client.sendto(b"\n", (PUBLIC, 80))
        assert client.recvfrom(100) == (f"mail {OUTSIDE}\n".encode(), (PUBLIC, 80))
    assert mail.succeed(f"socat -u TCP:{OUTSIDE}:80 -") == PUBLIC
    assert holders.now() == [mail.host.name]


with subtest("a provider that does not respond is reported, and called again"):
    threading.Thread(target=provide, args=[socket.create_server((OUTSIDE, 81))], daemon=True).start()
    start_all()
    lead_from(alpha, hosts)
    wait_for("the leases", lambda: status(alpha)["nodes"], lambda nodes: all(one["lease"] == "armed" for one in nodes))
    wanted = manifest(alpha) | {"privateNetworks": {"back": {"subnet": "10.80.0.0/24"}}}
    ready = {"ready": "tcp://:80", "checks": {"ready": {"intervalSeconds": 1, "timeoutSeconds": 600}}}
    mail = StandIn(hosts, "mail", "back", failover="automatic", **ready)
    web = StandIn(hosts, "web", "back", host="alpha", **ready)
    for host in [alpha, gamma]:
        alpha.succeed(f"blixard node cordon {host.name}")
    shared = {"network": "back", "sharesAddresses": True, "leaveSeconds": 0}
    wanted["vms"] = {"mail": mail.spec, "web": web.spec}
    wanted["services"] = {
        "mail": shared | {"keepClientAddress": True, "outboundAddress": PUBLIC, "publish": [
            {"address": PUBLIC, "port": 25, "guestPort": 80},
            {"address": PUBLIC, "port": 70, "lastPort": 10_000, "guestPort": 70, "protocol": "udp"},
        ]},
        "web": shared | {"publish": [{"address": PUBLIC, "port": 443, "guestPort": 80}]},
    }
    apply(alpha, wanted)
    assert boot(mail, alpha) is beta
    cause = "the program has timed out"
    wait_for_status("problems", f"beta cannot get the floating address {PUBLIC} from its provider: {cause}")
    provider_responds.set()
    check_addresses()

with subtest("the holder takes the route back from a late call of another host"):
    route_to("192.168.1.1")
    assert result(25) == "TimeoutError"
    check_addresses()

with subtest("another VM shares the address, and reaches the first one there"):
    alpha.succeed("blixard node uncordon alpha")
    boot(web, alpha)
    wait_for_result(443, "web 10.80.0.")
    assert web.succeed(f"echo | socat -t 10 - TCP:{PUBLIC}:25").startswith("mail 10.80.0.")
    wait_for_health(alpha)

with subtest("status and plans say beforehand that the VM's next host cannot get the address"):
    alpha.succeed("blixard node cordon alpha", "blixard node uncordon gamma")
    gamma.succeed("mv /etc/provider-token /root")
    wait_for_status("problems", "/etc/provider-token does not exist")
    wait_for_status("survival", "cannot follow the VM")
    for command in DEPARTURES:
        assert f"mail loses the floating address {PUBLIC}" in plan(command), plan(command)
    gamma.succeed("mv /root/provider-token /etc")
    wait_for("gamma", lambda: str(status(alpha)["survival"]), lambda text: "cannot follow" not in text)

with subtest("the address follows a drain into another subnet"):
    for command in DEPARTURES:
        assert f"{PUBLIC} of mail, web moves from beta to gamma" in plan(command), plan(command)
    alpha.succeed("blixard node drain beta --yes --no-wait")
    assert boot(mail, alpha, other_than=beta) is gamma
    check_addresses()

with subtest("and a failover"):
    alpha.succeed("blixard node uncordon alpha")
    gamma.crash()
    assert boot(mail, alpha, other_than=gamma) is alpha
    check_addresses()
    wait_for_result(443, "web")
    holders.check()
