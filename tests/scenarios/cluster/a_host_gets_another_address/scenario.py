"""Hosts whose addresses change stay in their cluster, and status reports a server that the leader cannot reach."""

hosts = [alpha, beta, gamma]


def renumber(host, old, new):
    host.succeed(
        f"dev=$(ip -o -4 addr show to 192.168.1.{old} | awk '{{ print $2 }}') && ip addr del 192.168.1.{old}/24 dev $dev"
        f" && ip addr add 192.168.1.{new}/24 dev $dev"
    )


def configure(host, old, new):
    host.succeed(f"sed -i 's/192.168.1.{old}:7420/192.168.1.{new}:7420/' /etc/blixard/config.toml")


def addresses():
    return sorted(node["address"] for node in status(alpha)["nodes"])


with subtest("a host's address changes, and only its own configuration is updated"):
    start_all()
    founded = wait_for_cluster(hosts)
    wait_for_health(alpha)
    renumber(gamma, 3, 43)
    configure(gamma, 3, 43)
    gamma.succeed("systemctl restart blixard.service")
    wait_for("gamma's address to be known", addresses, lambda seen: seen[-1] == "192.168.1.43:7420")
    wait_for_cluster(hosts)
    wait_for_health(alpha)

with subtest("status reports a server that reaches all others but is itself unreachable"):
    leader = named(hosts, wait_for_cluster(hosts)["leader"])
    deaf = next(host for host in [alpha, beta] if host is not leader)
    deaf.succeed(
        "cp --dereference /etc/blixard/config.toml /run/config.toml",
        "sed -i 's/^listen = .*//; s/^\\[node\\]/[node]\\nlisten = \"0.0.0.0:7421\"/' /etc/blixard/config.toml",
        "systemctl restart blixard.service",
    )
    wait_for(
        f"{deaf.name} to be a problem",
        lambda: status(gamma)["problems"],
        lambda seen: any(f"server {deaf.name} is not following the leader" in problem for problem in seen),
    )
    deaf.succeed("cp /run/config.toml /etc/blixard/config.toml", "systemctl restart blixard.service")
    wait_for_health(alpha)

with subtest("all addresses change at once, and the hosts find each other through their configurations"):
    for host in hosts:
        host.succeed("systemctl stop blixard.service")
    for host, old, new in [(alpha, 1, 51), (beta, 2, 52), (gamma, 43, 53)]:
        renumber(host, old, new)
        for other in hosts:
            configure(other, old, new)
            configure(other, 3, 53)
    for host in hosts:
        host.succeed("systemctl start --no-block blixard.service")
    assert wait_for_cluster(hosts)["id"] == founded["id"]
    wait_for_health(alpha)
    assert addresses() == [f"192.168.1.{number}:7420" for number in (51, 52, 53)]
