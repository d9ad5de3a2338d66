"""The network service creates a WireGuard link from its sandbox, and a guest under KVM migrates on a private network."""

import manifests
from store import mac

GUEST = "10.80.0.2"


def page(host):
    return host.wait_until_succeeds(f"curl --silent --fail --max-time 5 http://{GUEST}/", timeout=MAX_WAIT)


with subtest("both hosts reach the guest"):
    manifests.remove(machines)
    start_all()
    wait_for_cluster(machines, servers=1)
    for host in machines:
        host.succeed("sysctl net.ipv4.ip_forward=1")
    wanted = manifest(alpha)
    vm = wanted["vms"]["web"]
    attach = (f"cd bin; sed -i s/{address('web-0')}/{GUEST}/ microvm-run; echo '#: vm-web-0 bx-backend' > blixard-bridges;"
              f"echo '#: {mac('web-0')} vm-web-0' > blixard-addresses")
    (runner,) = {add_changed_runner(host, vm["runners"][0], attach) for host in machines}
    vm |= {"runners": [runner], "needs": ["network:backend"], "addresses": ["backend"], "ready": "http://:80/"}
    apply(alpha, wanted)
    first = named(machines, wait_for_state(alpha, "web-0", "running")["node"])
    (second,) = set(machines) - {first}
    boot = page(second)
    assert "wireguard" in first.succeed("ip -details link show blixard0")

with subtest("it migrates live"):
    migrate(alpha, "web-0", second)
    assert page(first) == boot
    first.succeed(f"ping -c 1 -M do -s 1342 {GUEST}")

with subtest("a restart of the network service keeps the session, and a deleted link returns"):
    index = second.succeed("cat /sys/class/net/blixard0/ifindex")
    assert second.succeed("systemctl restart blixard-taps; cat /sys/class/net/blixard0/ifindex") == index
    first.succeed(f"ping -c 1 -W 2 {GUEST}")
    second.succeed("ip link delete blixard0")
    assert page(first) == boot
    wait_for_health(alpha)
