"""A private network outlasts its control plane, reports broken paths, and follows reboots and removals."""

import manifests
import tunnels
from networking.router import Router
from stand_ins import StandIn

hosts = [alpha, beta, gamma]
router = Router(hosts, far=gamma)
tunnels.prepare(hosts)
manifests.remove(hosts)
# The others know gamma by its name.
for host in hosts:
    config = host.root / "etc/blixard/config.toml"
    config.write_text(config.read_text().replace("192.168.2.3", "gamma"))


def declare(*guests, mtu=1370):
    network = {"subnet": "10.80.0.0/24", "mtu": mtu}
    vms = {guest.name: guest.spec for guest in guests}
    apply(alpha, {"version": 1, "cluster": {"lease": "fast"}, "vms": vms, "privateNetworks": {"back": network}})


def boot(guest):
    shown = wait_for_state(alpha, f"{guest.name}-0", "running")
    guest.boot(named(hosts, shown["node"]), shown["addresses"][0])


def key_of(host):
    return host.succeed("wg show blixard0 public-key").strip()


with subtest("no packet is lost while the network services restart, the rules are flushed and the agents are down"):
    start_all()
    lead_from(alpha, hosts)
    near, far = (StandIn(hosts, name, "back", host=host) for name, host in (("near", "alpha"), ("far", "gamma")))
    declare(near, far)
    for guest in (near, far):
        boot(guest)
    near.wait_until_reaches(far.ip)
    alpha.succeed(f"systemd-run --unit ping {near.inside(f'exec ping -i 0.02 -s 1342 {far.ip} > /run/replies')}")
    for command in ("systemctl stop blixard", "systemctl restart blixard-taps", "nft flush ruleset",
                    "systemctl start blixard"):
        for host in (alpha, gamma):
            host.succeed(command)
    lead_from(alpha, hosts)
    wait_for_health(alpha)
    near.succeed(f"ping -c 1 {far.ip}")
    alpha.succeed("systemctl stop ping")
    numbers = sorted(map(int, alpha.succeed("grep -oP 'icmp_seq=\\K\\d+(?= ttl)' /run/replies").split()))
    assert numbers == list(range(1, numbers[-1] + 1)), numbers

with subtest("a blocked port is a problem, which the scheduler and the survival check take into account"):
    router.drop("udp dport 7425")
    wait_for("both pairs", lambda: wait_for_problem(alpha, "tunnel-broken"),
             lambda problem: "between gamma and alpha, beta" in problem["message"] and "UDP port 7425" in problem["hint"])
    assert "the tunnel to gamma loses packets" in alpha.execute("blixard doctor")[1]
    alpha.succeed("blixard node cordon alpha")
    new = StandIn(hosts, "new", "back", failover="automatic", placement={"preferredHosts": ["gamma"]})
    declare(near, far, new)
    assert wait_for_state(alpha, "new-0", "running")["node"] == "beta"
    wait_for_problem(alpha, "failover-without-host")
    assert "its tunnel to alpha does not work" in " ".join(alpha.succeed("blixard explain new").split())
    alpha.succeed("blixard node uncordon alpha")

with subtest("a narrow path is a problem that names the MTU with which it works"):
    router.drop("udp dport 7425 ip length > 1404")
    wait_for("the MTU", lambda: wait_for_problem(alpha, "tunnel-broken"),
             lambda problem: problem["hint"] == "set networks.back.private.mtu = 1290")
    declare(near, far, mtu=1290)
    wait_for_health(alpha)
    near.succeed(f"ping -c 1 -w 20 -M do -s 1262 {far.ip}")
    gamma.succeed("ip route change default via 192.168.2.254 mtu 1380")
    assert wait_for_problem(alpha, "tunnel-fragments")["hint"] == "set networks.back.private.mtu = 1270"

with subtest("a rebooted host has a new key, whose private half is on no disk"):
    old_key = key_of(gamma)
    gamma.crash()
    gamma.start()
    gamma.wait_until_succeeds("systemctl is-active blixard-vm@far-0")
    boot(far)
    near.wait_until_reaches(far.ip)
    assert old_key not in alpha.succeed("wg show blixard0 peers")
    private_key = gamma.succeed("wg show blixard0 private-key").strip()
    gamma.fail(f"grep -rF {private_key} /var/lib/blixard /var/log /etc")

with subtest("a removed host loses access, although it keeps its tunnel"):
    gamma.succeed("systemctl stop blixard")
    wait_for("its lease to end", lambda: row(status(alpha)["nodes"], "name", "gamma"), lambda node: node["lease"] != "armed")
    gamma.succeed(f"ping -c 1 {near.ip}")
    alpha.succeed("blixard node remove gamma --dead --yes", timeout=MAX_WAIT)
    alpha.wait_until_fails(f"wg show blixard0 peers | grep -F {key_of(gamma)}")
    gamma.fail(f"ping -c 1 -W 1 {near.ip}")
