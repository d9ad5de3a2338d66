"""Throughput and latency between two guests on a private network, beside a plain WireGuard route between their hosts.

The guests are namespaces behind a veth, so that no hypervisor hides the difference.
"""

import re

import manifests
from stand_ins import StandIn, add_namespace

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "5"))
hosts = [alpha, beta]


def add_guest(host, name, link, ip, settings):
    add_namespace(host, name, link, ip, settings)
    host.succeed(f"systemd-run ip netns exec {name} iperf3 --server")


manifests.remove(hosts)
start_all()
wait_for_cluster(hosts, servers=1)
guests = [StandIn(hosts, host.name, "backend", host=host.name) for host in hosts]
apply(alpha, {"version": 1, "vms": {guest.name: guest.spec for guest in guests},
              "privateNetworks": {"backend": {"subnet": "10.80.0.0/24"}}})
keys = [host.succeed("wg genkey | tee /run/plain.key | wg pubkey").strip() for host in hosts]
for own, (host, guest) in enumerate(zip(hosts, guests, strict=True)):
    other = 1 - own
    (ip,) = wait_for_state(alpha, f"{guest.name}-0", "running")["addresses"]
    # The network service attaches and filters any link of this name.
    host.succeed(f"ip link delete vm-{guest.name}")
    add_guest(host, "private", f"vm-{guest.name}", ip, f"address {guest.mac} mtu 1370")
    add_guest(host, "plain", "routed", f"10.90.{own}.2", "mtu 1420")
    host.succeed(
        "sysctl net.ipv4.ip_forward=1 && ip link add plain type wireguard",
        f"wg set plain listen-port 51820 private-key /run/plain.key peer {keys[other]}"
        f" endpoint 192.168.1.{other + 1}:51820 allowed-ips 10.90.{other}.0/24",
        f"ip link set plain up && ip addr add 10.90.{own}.1/24 dev routed && ip route add 10.90.{other}.0/24 dev plain",
        # Without Blixard's NAT, nothing would track this route's connections.
        "nft 'add table plain; add chain plain raw { type filter hook prerouting priority raw; };"
        " add rule plain raw ip saddr 10.90.0.0/16 notrack'",
    )

targets = {"private": ip, "plain": "10.90.1.2"}
transfers, round_trips = ({side: [] for side in targets} for _ in range(2))
for _ in range(ROUNDS):
    for side, target in targets.items():
        alpha.wait_until_succeeds(f"ip netns exec {side} ping -c 1 {target}")
        result = json.loads(alpha.succeed(f"ip netns exec {side} iperf3 --json --time 2 --client {target}"))
        transfers[side].append([8e11 / result["end"]["sum_received"]["bits_per_second"]])
        replies = alpha.succeed(f"ip netns exec {side} ping -c 50 -i 0.005 {target}")
        round_trips[side].append([float(ms) for ms in re.findall(r"time=([0-9.]+)", replies)])
report.ratio("100 MB over TCP", transfers, gate=1 / 0.8, goal=1 / 0.95)
report.ratio("a round trip", round_trips, gate=None, goal=1)
