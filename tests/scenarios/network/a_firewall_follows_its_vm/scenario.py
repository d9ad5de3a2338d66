"""A real guest behind a firewall, which the rig keeps trying to reach: in a start, migrations, a switch, a failover."""

import contextlib
import socket
import threading

import manifests
from network import BRIDGE, run
from store import mac

MIGRATIONS = int(os.environ.get("BLIXARD_MIGRATIONS", "2"))
TARGET = address("cache-0")

time_limit(300)
hosts = [alpha, beta, gamma]
manifests.remove(hosts)
network.attach_rig()
run("ip", "neigh", "add", TARGET, "lladdr", mac("cache-0"), "dev", BRIDGE)
responses = []


def intrude():
    """Records each connection that opens or is refused. The guest itself counts the datagrams."""
    while True:
        with contextlib.suppress(TimeoutError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.sendto(b"", (TARGET, 9))
            tcp.settimeout(0.02)
            with contextlib.suppress(ConnectionRefusedError):
                tcp.connect((TARGET, 80))
            responses.append(time.monotonic())


def inside(instance, command):
    return alpha.succeed(f"blixard ssh {instance} {shlex.quote(command)}", timeout=MAX_WAIT)


def intrusions():
    closed_ports = inside("cache-0", "grep ^Udp: /proc/net/snmp").splitlines()[1].split()[2]
    return len(responses), int(closed_ports)


def wait_for_echoes():
    def count():
        return len(alpha.succeed(f"curl --silent --fail http://{address('web-0')}/echoes"))
    wait_for("the connection", count, (count() + 1).__lt__)


with subtest("rules hold from the start, and checks and `blixard ssh` need none"):
    threading.Thread(target=intrude, daemon=True).start()
    start_all()
    lead_from(alpha, hosts)
    wait_for_leases(alpha)
    wanted = manifest(alpha)
    wanted["vms"]["web"]["host"] = "alpha"
    wanted["firewalls"] = {"web": {"addresses": [address("web-0")], "outbound": [{"peers": ["cache"]}]},
                           "cache": {"addresses": [TARGET], "inbound": [{"peers": ["web"], "tcp": [7]}], "outbound": []}}
    apply(alpha, wanted)
    client = f"while echo; do sleep 0.1; done | nc {TARGET} 7 >> /www/echoes"
    for instance, command in (("cache-0", "nc -l -p 7 -e cat"), ("web-0", client)):
        wait_for_state(alpha, instance, "running")
        inside(instance, f"touch /www/echoes; setsid sh -c '{command}' > /dev/null 2>&1 < /dev/null &")
    wait_for_echoes()
    assert intrusions() == (0, 0)

with subtest("a permitted connection survives migrations, and what a switch restarts and reloads"):
    current = wait_for_no_migration(hosts, "cache-0")
    for _ in range(MIGRATIONS):
        current = gamma if current is beta else beta
        migrate(alpha, "cache-0", current)
        wait_for_no_migration(hosts, "cache-0")
        wait_for_echoes()
    current.succeed("systemctl daemon-reload", "systemctl restart blixard-taps blixard",
                    "nft 'add table inet nixos-fw; delete table inet nixos-fw'", "ip link set vm-cache-0 nomaster")
    wait_for_health(alpha)
    wait_for_echoes()
    assert intrusions() == (0, 0)

with subtest("rules hold in a failover, and the intruder succeeds without them"):
    current.crash()
    wait_for("the failover", lambda: row(status(alpha)["vms"], "instance", "cache-0"),
             lambda vm: vm.get("state") == "running" and vm["node"] != current.name)
    assert intrusions() == (0, 0)
    del wanted["firewalls"]
    apply(alpha, wanted)
    wait_for("the intruder", intrusions, all)
