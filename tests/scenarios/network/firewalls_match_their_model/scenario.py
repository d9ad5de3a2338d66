"""Which real packets the firewalls of VMs pass, for random rules and placements. tests/rules tries to evade them.

BLIXARD_SEED selects the rules and the placements, and BLIXARD_ROUNDS their number.
"""

import itertools
import random
from ipaddress import ip_address, ip_network

import manifests
import services
import tunnels
from networking.frames import UDP, arp, datagram, delivered, ipv4, tagged, udp
from networking.probes import Probe, mismatches
from stand_ins import StandIn
from suite.seeds import rounds_and_seed

PORTS = (1, 2, 3)
PUBLISHED = {8001: ("db", 1), 8002: ("nas", 2)}
HOSTS = ["192.168.1.1", "192.168.1.2"]
FLOATING = {"db": [services.FLOATING]}
PREFIXES = ["192.168.1.0/24", "192.168.1.128/25", "192.168.1.150", "10.80.0.0/24", "10.80.0.2", "fd00::/64", "fd00::100"]

rounds, seed = rounds_and_seed(rounds=6)
draw = random.Random(seed)
time_limit(200 + 10 * rounds)
hosts = [alpha, beta]
tunnels.prepare(hosts)
services.prepare(hosts)
manifests.remove(hosts)
addresses = {"fixed": ["192.168.1.33", "fd00::33"]}


def declare(firewalls, **fields):
    ports = {vm: [{"port": port, "guestPort": own, "protocol": protocol, "address": ip}
                  for protocol in ("tcp", "udp") for ip in (None, *FLOATING.get(vm, []))]
             for port, (vm, own) in PUBLISHED.items()}
    apply(alpha, {
        "version": 1, "vms": {name: guest.spec for name, guest in guests.items()},
        "networks": {"default": ["192.168.1.150-192.168.1.160/24", "fd00::100-fd00::1ff/64"]},
        "privateNetworks": {"back": {"subnet": "10.80.0.0/24"}},
        "services": {vm: {"network": guests[vm].spec["addresses"][0], "publish": own, "leaveSeconds": 0}
                     for vm, own in ports.items()},
        "firewalls": firewalls | {"fixed": {"addresses": addresses["fixed"]} | firewalls.get("fixed", {})}} | fields)


def firewall(vm):
    return json.loads(beta.succeed(f"blixard vm firewall {vm} --json"))


def enforce(firewalls, **fields):
    declare(firewalls, **fields)
    for vm in guests:
        wait_for(f"the rules of {vm}", lambda vm=vm: firewall(vm)["warnings"], [].__eq__)


def boot(guest):
    shown = wait_for_state(alpha, f"{guest.name}-0", "running")
    first, *others = addresses.setdefault(guest.name, shown["addresses"])
    guest.boot(named(hosts, shown["node"]), first)
    for ip in others:
        guest.succeed(f"ip addr add {ip}/64 dev eth0 nodad")
    guest.send([arp(guest.mac, first)])


def move(guest):
    guest.halt()
    alpha.succeed(f"blixard vm move {guest.name}-0 --yes", timeout=MAX_WAIT)
    boot(guest)


def random_rules():
    def rule():
        ports = {protocol: draw.sample([*PORTS, "2-3", "8001-8002"], draw.randint(0, 3))
                 for protocol in ("tcp", "udp") if draw.random() < 0.6}
        return ports | {"peers": draw.sample([*guests, *PREFIXES, "@any", "@hosts", "@internet"], draw.randint(1, 4)),
                        "except": draw.sample(PREFIXES, draw.choice([0, 0, 1]))}
    return [rule() for _ in range(draw.randint(0, 5))] if draw.random() < 0.7 else None


def allows(rules, ip, protocol, port):
    """The model of one direction."""
    def has_ip(peer):
        known = addresses | {"@any": [ip], "@hosts": HOSTS, "@internet": []}
        return ip in known[peer] + FLOATING.get(peer, []) if peer in known else ip_address(ip) in ip_network(peer)

    def has_port(rule):
        ranges = [str(ports).split("-") for ports in rule.get(protocol, [])]
        return not {"tcp", "udp"} & set(rule) or any(int(ends[0]) <= port <= int(ends[-1]) for ends in ranges)

    return rules is None or any(
        any(map(has_ip, rule["peers"])) and not any(map(has_ip, rule["except"])) and has_port(rule) for rule in rules)


def is_allowed(rules, probe):
    client, ip, protocol, port = probe
    server, own_port = PUBLISHED.get(port) or (next(vm for vm in guests if ip in addresses[vm]), port)
    source = addresses[client][":" in ip]
    return ((source.startswith("10.") or not ip.startswith("10.")) and allows(rules[client, "outbound"], ip, protocol, port)
            and allows(rules[server, "inbound"], source, protocol, own_port))


def all_probes():
    for client in guests:
        others = [ip for vm in guests if vm != client for ip in addresses[vm][:len(addresses[client])]]
        for ip, port in [*itertools.product(others, PORTS), *itertools.product(HOSTS, PUBLISHED), (services.FLOATING, 8001)]:
            yield from (Probe(client, ip, protocol, port) for protocol in ("tcp", "udp"))


with subtest("packets and `vm reach` agree with the model, directly, through NAT and through published ports"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    networks = {"app": "back", "db": "back", "nas": "default", "web": "default", "fixed": None}
    guests = {name: StandIn(hosts, name, network) for name, network in networks.items()}
    declare({})
    for guest in guests.values():
        boot(guest)
    probes = list(all_probes())
    for _ in range(rounds):
        firewalls = {vm: {"inbound": random_rules(), "outbound": random_rules(), "exempt": draw.random() < 0.5}
                     for vm in guests}
        default = {direction: draw.random() < 0.2 for direction in ("inbound", "outbound")}
        rules = {(vm, direction): (own[direction] or []) if default[direction] and not own["exempt"] else own[direction]
                 for vm, own in firewalls.items() for direction in default}
        move(draw.choice(list(guests.values())))
        enforce(firewalls, defaultDeny=default)
        expected = [probe for probe in probes if is_allowed(rules, probe)]
        wait_for(json.dumps(firewalls), lambda expected=expected: mismatches(guests, PORTS, probes, expected), [].__eq__)
        for probe in draw.sample(probes, 4) + draw.sample(expected, min(4, len(expected))):
            code, text = beta.execute("blixard vm reach {} {} {}/{} 2>&1".format(*probe))
            assert (code, text.split(":")[0]) == ((0, "allowed") if probe in expected else (1, "denied")), (probe, text)

with subtest("a UDP flow ends with its rule, only a router may forge, and neither change restarts a VM"):
    web, fixed = guests["web"], guests["fixed"]
    if web.host is not fixed.host:
        move(web)
    run = process(fixed.host, "fixed-0")
    good, bad = ({f"port {port}": ipv4(fixed.mac, (fixed.ip, web.ip), UDP, datagram(9, port))} for port in (1, 2))
    forged = {"IP": arp(fixed.mac, "192.168.1.34"), "MAC": arp("02:00:00:00:09:09", fixed.ip),
              "lease": udp(fixed.mac, fixed.ip, (9, 68)), "tagged twice": tagged(tagged(good["port 1"]))}
    frames = good | bad | forged
    only = [{"peers": ["@any"], "tcp": [1], "udp": [1]}]
    for is_router, own, expected in ((True, {"inbound": only}, frames), (False, {"outbound": only}, good),
                                     (False, {"inbound": [], "outbound": []}, [])):
        fixed.spec["router"] = is_router
        enforce({"fixed": own})
        assert (seen := delivered(fixed, web, frames, MAX_WAIT)) == set(expected), (own, seen)
    assert process(fixed.host, "fixed-0") == run

with subtest("root on its host reaches a guest, other users need a rule, and each host counts what it decides"):
    db = guests["db"]
    db.host.succeed(f"systemd-run {db.inside('socat TCP-LISTEN:1,fork,reuseaddr EXEC:id')}")
    enforce({"db": {"inbound": [{"peers": ["web", "198.51.100.1"], "tcp": [1]}], "outbound": []}})
    # The counters prove the drops, so the timeout can be short.
    connect = f"socat -u TCP:{db.ip}:1,connect-timeout=0.2 -"
    db.host.wait_until_succeeds(connect)
    for number, host in enumerate(hosts):
        assert "timed out" in host.fail(f"setpriv --reuid blixard-task {connect} 2>&1")
        web.succeed(f"socat -u TCP:{HOSTS[number]}:8001 -")
    wait_for("the counters", lambda: [rule["packets"] for rule in firewall("db")["rules"]], lambda sums: min(sums[:2]) >= 2)
    beta.wait_until_succeeds("curl -s localhost:7422/metrics | grep 'blixard_firewall_packets_total.*db.*rule=.1.* [1-9]'")
    assert "db allows it by inbound rule 1: tcp/1 from web" in alpha.succeed("blixard vm reach web db tcp/1")

with subtest("a host without an agent is no way around new rules"):
    probes = [Probe("web", HOSTS[1], "tcp", 8002)]
    if guests["nas"].host is beta:
        move(guests["nas"])
    enforce({"nas": {"inbound": [{"peers": ["web"]}]}})
    wait_for("a connection", lambda: mismatches(guests, [2], probes, probes), [].__eq__)
    beta.succeed("systemctl stop blixard")
    declare({"nas": {"inbound": [{"peers": ["@any"], "except": [web.ip]}]}})
    wait_for("its end", lambda: mismatches(guests, [2], probes, []), [].__eq__)
    beta.succeed("systemctl start blixard")
    wait_for_health(alpha)

with subtest("deleted rules return; a host that cannot install them is reported and not eligible, and starts no such VM"):
    enforce({"web": {"inbound": only}})
    host = web.host
    (other,) = set(hosts) - {host}
    alpha.succeed(f"blixard node cordon {other.name}")
    # The agent would restart a VM whose file is missing.
    host.succeed("systemctl stop blixard", "cp -p /run/blixard/vms/web-0.json /run && rm /run/blixard/vms/web-0.json",
                 "nft flush ruleset")
    wait_for("the rules", lambda: sorted(delivered(fixed, web, good | bad, MAX_WAIT)), sorted(good).__eq__)
    host.succeed("mv /run/web-0.json /run/blixard/vms", "systemctl start blixard")
    wait_for_health(alpha)
    web.halt()
    lock = "delete table netdev blixard-firewall; add table netdev blixard-firewall { flags owner; }"
    host.succeed(f"systemd-run --unit lock sh -c \"(echo '{lock}'; sleep infinity) | nft -i\"")
    assert wait_for_problem(alpha, "firewall-not-enforced")["subject"]["name"] == host.name
    host.succeed(f"systemctl restart --no-block {unit(host, 'web-0')}")
    host.wait_until_succeeds("pgrep -f '[g]ate vm web-0' && nft list chain netdev blixard"
                             " tap$(cat /sys/class/net/vm-web/ifindex)", timeout=MAX_WAIT)
    alpha.wait_until_succeeds("blixard vm reach fixed web tcp/1 | grep 'may not enforce'", timeout=MAX_WAIT)
    assert not is_active(host, "web-0")
    alpha.succeed("blixard vm stop web --wait", f"blixard node uncordon {other.name}", "blixard vm start web")
    assert wait_for_state(alpha, "web-0", "running")["node"] == other.name
    assert "cannot install firewall rules" in alpha.succeed("blixard explain web --json")
    host.succeed("systemctl stop lock")
    wait_for_health(alpha)

with subtest("the default applies to a created VM, which does not start with user networking"):
    declare({}, defaultDeny={"inbound": True})
    (runner,) = {add_stand_in_runner(host, "slirp", "qemu", "exec sh -c 'sleep infinity' -netdev user") for host in hosts}
    alpha.succeed(f"blixard vm create slirp --runner {runner} --vcpus 1 --memory 32M --no-kvm")
    assert "user networking" in wait_for_problem(alpha, "firewall-not-enforced")["message"]
    alpha.wait_until_succeeds("blixard logs slirp | grep 'its firewall cannot be enforced'", timeout=MAX_WAIT)

with subtest("the last firewall leaves no table behind"):
    apply(alpha, {"version": 1, "vms": {}})
    for host in hosts:
        host.wait_until_fails("nft list tables | grep blixard-firewall", timeout=MAX_WAIT)
