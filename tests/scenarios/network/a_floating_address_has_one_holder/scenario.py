"""Who reaches a service and by which path, and what partitions and failures do to its floating address."""

import socket

import services
import tunnels
from services import FLOATING, Holders, request
from stand_ins import StandIn

# Like the NixOS firewall with filterForward, for the published ports.
FIREWALL = """nft 'table inet strict {
    chain input { type filter hook input priority 0; tcp dport { 80, 8080 } drop; }
    chain forward { type filter hook forward priority 0; policy drop; ct status dnat accept; iifname "bx-*" accept; }
}'"""

time_limit(240)
hosts = [alpha, beta, gamma]
tunnels.prepare(hosts)
services.prepare(hosts)
network.attach_rig()
holders = Holders(hosts, FLOATING)


def serve(guest):
    """Boots a guest that responds with its own name and the client's address."""
    shown = wait_for_state(alpha, f"{guest.name}-0", "running")
    guest.boot(named(hosts, shown["node"]), shown["addresses"][0])
    for listener in ("TCP4-LISTEN", "UDP4-RECVFROM"):
        server = f"socat {listener}:80,fork 'SYSTEM:read _; echo {guest.name} $SOCAT_PEERADDR'"
        guest.host.succeed(f"systemd-run --expand-environment=no {guest.inside(server)}")


def result(*where):
    try:
        return request(*where, timeout=2).strip()
    except OSError as error:
        return type(error).__name__


def wait_for_result(expected, *where):
    wait_for(str(where), lambda: result(*where), lambda text: text.startswith(expected))


def from_guest(guest, target):
    return guest.host.execute(guest.inside(f"echo | socat -t 1 - {target} 2>&1"))[1].strip()


def wait_in_guest(guest, target, expected):
    wait_for(target, lambda: from_guest(guest, target), lambda text: expected in text)


def holder(other_than=None):
    return named(hosts, wait_for("a holder", holders.now, lambda names: names and other_than not in names)[0])


def datagram():
    try:
        flow.send(b"\n")
        return flow.recv(100).decode().split()[0]
    except OSError as error:
        return type(error).__name__


with subtest("ports of a VM on the LAN and of a private one are published, and no port of a host is taken"):
    start_all()
    lead_from(alpha, hosts)
    guests = lan, api, app, other = [
        StandIn(hosts, "lan", "default", host="alpha"), StandIn(hosts, "api", "back", host="alpha"),
        StandIn(hosts, "app", "back", host="beta"), StandIn(hosts, "other", "closed", host="beta")]
    on_hosts, udp = {"port": 8080, "guestPort": 80}, {"port": 8080, "guestPort": 80, "protocol": "udp"}
    of_lan = {"network": "default", "publish": [{"address": FLOATING, "port": 80, "guestPort": 80}, udp]}
    of_api = {"network": "back", "internal": True, "leaveSeconds": 0, "publish": [on_hosts, on_hosts | {"port": 7420}]}
    wanted = {"version": 1, "cluster": {"lease": "fast"}, "vms": {guest.name: guest.spec for guest in guests},
              "networks": {"default": ["192.168.1.150-192.168.1.160/24"]}, "services": {"lan": of_lan, "api": of_api},
              "privateNetworks": {"back": {"subnet": "10.80.0.0/24"}, "closed": {"subnet": "10.81.0.0/24", "nat": False}}}
    # The replicas' host must outlive the holders.
    alpha.succeed("blixard node drain alpha")
    apply(alpha, wanted)
    holder()
    alpha.succeed("blixard node uncordon alpha")
    for guest in guests:
        serve(guest)
    for number, host in enumerate(hosts, 1):
        host.succeed(FIREWALL)
        wait_for_result("api 10.80.0.25", f"192.168.1.{number}", 8080)
    wait_for_result("lan 192.168.1.", FLOATING, 80)
    assert result(FLOATING, 7420) == "ConnectionRefusedError"
    wait_for("the port", lambda: wait_for_problem(alpha, "service-degraded"), lambda seen: "7420/tcp" in seen["message"])

with subtest("a UDP flow follows a change of its port, which restarts no VM"):
    flow = socket.socket(type=socket.SOCK_DGRAM)
    flow.settimeout(1)
    flow.connect(("192.168.1.3", 8080))
    wait_for("a response", datagram, "lan".__eq__)
    runs = [process(alpha, f"{vm}-0") for vm in ("lan", "api")]
    of_api["publish"] = [on_hosts, of_lan["publish"].pop()]
    apply(alpha, wanted)
    wait_for("the other VM", datagram, "api".__eq__)
    assert runs == [process(alpha, f"{vm}-0") for vm in ("lan", "api")]

with subtest("a guest keeps its address over TCP, other networks stay out, and deleted rules return"):
    api.succeed("ip addr add 10.80.0.190/32 dev eth0 && ip neigh flush all")
    beta.succeed("nft flush ruleset", FIREWALL)
    for target, seen in (("TCP:10.80.0.190:80", app.ip), ("UDP:10.80.0.190:80", "10.80.0.25"), ("TCP:192.168.1.3:8080", "")):
        wait_in_guest(app, target, f"api {seen}")
    for target in ("TCP:10.80.0.190:80,connect-timeout=1", "UDP:10.80.0.190:80", "UDP:192.168.1.2:8080"):
        assert not from_guest(other, target).startswith("api"), target
    assert "api.back.internal (10.80.0.190)" in alpha.succeed("blixard vm show api")
    wait_for("the counters", lambda: json.loads(beta.succeed("cat /run/blixard/network-status.json"))["connections"],
             lambda counts: counts.get("api", 0) >= 3)

with subtest("a service without a ready replica refuses its clients, and is a problem"):
    api.halt()
    alpha.succeed("blixard vm stop api")
    assert "api has no ready replica" in wait_for_problem(alpha, "service-unavailable")["message"]
    wait_for_result("ConnectionRefusedError", "192.168.1.2", 8080)
    wait_for("the refusal", datagram, "ConnectionRefusedError".__eq__)
    wait_in_guest(app, "TCP:10.80.0.190:80,connect-timeout=2", "Connection refused")

with subtest("the address leaves a partitioned holder"):
    first = holder()
    (second,) = {beta, gamma} - {first}
    alpha.succeed("blixard node cordon alpha")
    assert f"{FLOATING} on {first.name} has automatic failover" in alpha.succeed("blixard explain lan")
    assert f"moves from {first.name} to {second.name}" in alpha.execute(f"blixard what-if lose {first.name}")[1]
    network.partition([first.name], ["alpha", second.name])
    assert holder(other_than=first.name) is second
    wait_for_result("lan", FLOATING, 80)
    network.heal()
    wait_for("the leases", lambda: status(alpha)["nodes"], lambda nodes: all(one["lease"] == "armed" for one in nodes))

with subtest("the kernel releases it when every process hangs, and they do not take it back"):
    second.pause()
    assert holder(other_than=second.name) is first
    second.resume()
    wait_for_cluster(hosts)
    wait_for_result("lan", FLOATING, 80)

with subtest("with manual failover, it outlasts its lease and waits for the operator"):
    of_lan["failover"] = "manual"
    apply(alpha, wanted)
    alpha.wait_until_succeeds("blixard explain lan | grep 'floating address .* has manual failover, as declared'")
    last = holder()
    assert "valid_lft forever" in last.succeed(f"ip addr show to {FLOATING}")
    assert row(status(alpha)["survival"]["losses"], "node", last.name)["addresses"][0]["code"] == "manual-failover"
    last.crash()
    wait_for("its lease", lambda: row(status(alpha)["nodes"], "name", last.name), lambda node: node["lease"] == "fenced")
    assert holders.now() == []
    follow_hint(alpha, wait_for_problem(alpha, "floating-address-down"), "confirm-dead")
    wait_for_result("lan", FLOATING, 80)
holders.check()
