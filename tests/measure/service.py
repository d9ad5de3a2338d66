"""Requests per second and p99 latency through a service, beside direct access to its replica and HAProxy.

All guests are namespaces behind a veth on one host, so that neither a hypervisor nor the tunnel hides the difference.
"""

import re

import services
import tunnels
from services import FLOATING
from stand_ins import StandIn, add_namespace

ROUNDS = int(os.environ.get("BLIXARD_ROUNDS", "9"))
INTERNAL = "10.80.0.190"
MILLISECONDS = {"us": 0.001, "ms": 1, "s": 1000}


def start_haproxy(name, rules, prefix=""):
    config = f"global\nnbthread 1\nmaxconn 200\nlisten all\nbind :80\n{rules}"
    alpha.succeed(f"echo '{config}' > /run/{name}.cfg && systemd-run {prefix} haproxy -f /run/{name}.cfg")


def compare(title, client, prefix, targets):
    for kind, options in (("kept alive", ""), ("one for each request", "--header 'Connection: close'")):
        times, latencies = ({side: [] for side in targets} for _ in range(2))
        for _ in range(ROUNDS):
            for side, target in targets.items():
                client.wait_until_succeeds(f"{prefix} curl --silent --fail --max-time 2 {target}", timeout=MAX_WAIT)
                output = client.succeed(f"{prefix} wrk --latency -t 1 -c 16 -d 1 {options} http://{target}:80")
                assert "errors" not in output, output
                times[side].append([1e7 / float(re.search(r"Requests/sec: +(\S+)", output)[1])])
                value, scale = re.search(r"99% +([0-9.]+)(\w+)", output).groups()
                latencies[side].append([float(value) * MILLISECONDS[scale]])
        for other, gate in (("direct", 1 / 0.85), ("haproxy", None)):
            what = f"{title}, connections {kind}"
            report.ratio(f"{what}: 10,000 requests", {side: times[side] for side in ("service", other)}, gate, goal=1)
            report.ratio(f"{what}: p99", {side: latencies[side] for side in ("service", other)}, gate=None, goal=1)


time_limit(600)
tunnels.prepare(machines)
services.prepare(machines)
start_all()
wait_for_cluster(machines)
# alpha becomes the holder.
alpha.succeed("blixard node drain beta", "blixard node drain gamma")
guests = [StandIn(machines, name, "default" if name == "lan" else "back") for name in ("lan", "api", "proxy", "client")]
apply(alpha, manifest(alpha) | {
    "vms": {guest.name: guest.spec for guest in guests},
    "networks": {"default": ["192.168.1.150-192.168.1.160/24"]},
    "privateNetworks": {"back": {"subnet": "10.80.0.0/24"}},
    "services": {"lan": {"network": "default", "publish": [{"address": FLOATING, "port": 80, "guestPort": 80}]},
                 "api": {"network": "back", "internal": True}}})
ips = {}
for guest in guests:
    (ips[guest.name],) = wait_for_state(alpha, f"{guest.name}-0", "running")["addresses"]
    alpha.succeed(f"ip link delete vm-{guest.name}")
    add_namespace(alpha, guest.name, f"vm-{guest.name}", ips[guest.name], f"address {guest.mac} mtu 1370")
alpha.succeed(f"ip -n api addr add {INTERNAL}/32 dev eth0")
# The proxies get a port of their own, or they and the service would use up the same source ports.
for name in ("lan", "api"):
    start_haproxy(name, "bind :81\nmode http\nhttp-request return status 200", f"ip netns exec {name}")
start_haproxy("proxy", f"server api {ips['api']}:81", "ip netns exec proxy")
start_haproxy("host", f"server lan {ips['lan']}:81")

compare("from a VM", alpha, "ip netns exec client", {"service": INTERNAL, "direct": ips["api"], "haproxy": ips["proxy"]})
compare("from the LAN", gamma, "", {"service": FLOATING, "direct": ips["lan"], "haproxy": "192.168.1.1"})
