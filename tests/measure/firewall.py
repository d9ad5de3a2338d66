"""Throughput between two guests with 100 rules each and with none, and the time until a changed rule applies.

The guests are namespaces behind a veth on one host, so that no hypervisor hides the difference. The last rule matches.
"""

import errno
import itertools
import socket

import services
import tunnels
from stand_ins import StandIn, add_namespace, make_room

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "15"))
OTHERS = int(os.environ.get("BLIXARD_VMS", "20"))  # further VMs on the host, with ten rules each
KINDS = {"TCP": "", "UDP, 1400 bytes": "--udp --bitrate 0 --length 1400"}


def rules(count, last):
    unused = [{"peers": [f"198.51.100.{number}"], ("tcp", "udp")[number % 2]: [number]} for number in range(1, count)]
    return [*unused, last]


def declare(port=None):
    firewalls = {guest.name: {"inbound": rules(10, {"peers": ["client"]})} for guest in guests[2:]}
    if port:
        firewalls["client"] = {"outbound": rules(100, {"peers": ["server"], "tcp": [port], "udp": [port]})}
        firewalls["server"] = {"inbound": rules(100, {"peers": ["client"], "tcp": [port], "udp": [port]})}
    apply(alpha, {"version": 1, "vms": {guest.name: guest.spec for guest in guests}, "firewalls": firewalls,
                  "networks": {"default": ["192.168.1.100-192.168.1.250/24"]}})


time_limit(600)
tunnels.prepare([alpha])
services.prepare([alpha])
make_room([alpha])
alpha.start()
wait_for_cluster([alpha])
guests = [StandIn([alpha], name, "default") for name in ["client", "server", *(f"other{n}" for n in range(OTHERS))]]
client, server = guests[:2]
declare()
for guest in guests:
    (guest.ip,) = wait_for_state(alpha, f"{guest.name}-0", "running")["addresses"]
for guest in (client, server):
    alpha.succeed(f"ip link delete vm-{guest.name}")
    add_namespace(alpha, guest.name, f"vm-{guest.name}", guest.ip, f"address {guest.mac}")
alpha.succeed(f"systemd-run {server.inside('iperf3 --server')}")

times = {kind: {"100 rules": [], "none": []} for kind in KINDS}
for _, (side, port) in itertools.product(range(ROUNDS), (("100 rules", 5201), ("none", None))):
    declare(port)
    alpha.wait_until_fails("blixard vm firewall server | grep warning")
    for kind, options in KINDS.items():
        result = json.loads(client.succeed(f"iperf3 --json --time 1 --affinity 0,1 --client {server.ip} {options}"))
        times[kind][side].append([8e12 / result["end"]["sum_received"]["bits_per_second"]])
for kind, sides in times.items():
    report.ratio(f"{kind}: 1 GB", sides, 1 / 0.9, goal=1)

delays = []
declare(1)
for port in range(2000, 2000 + ROUNDS):
    alpha.wait_until_fails("blixard vm firewall server | grep warning")
    declare(port)
    began = time.monotonic()
    while True:
        with client.open_socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
            probe.settimeout(0.01)
            if probe.connect_ex((server.ip, port)) == errno.ECONNREFUSED:
                break
    delays.append(round(1000 * (time.monotonic() - began)))
report.at_most(f"from `apply` until a port is open, with {len(guests)} VMs, ms", delays, gate=1000, goal=250, part=1)
