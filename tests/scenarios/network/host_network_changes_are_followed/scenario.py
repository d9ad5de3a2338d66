"""Taps follow the MTU, anti-spoofing rules return, host addresses are reserved, and `doctor` checks the network."""


def vm(name, bridge=None, **fields):
    """A VM with one tap, whose runner boots no guest."""
    directory = f"/run/microvm-qemu-{name}"
    alpha.succeed(
        f"mkdir -p {directory}/bin {directory}/share/microvm",
        f"echo vm-{name} > {directory}/share/microvm/tap-interfaces",
        f"printf '#!/bin/sh\\nexec sleep infinity\\n' > {directory}/bin/microvm-run; chmod 755 {directory}/bin/microvm-run",
        f"echo '#: vm-{name} {bridge}' > {directory}/bin/blixard-bridges" if bridge else "true",
    )
    runner = alpha.succeed(f"nix-store --add {directory}").split()[-1]
    size = {"vcpus": 1, "memoryMiB": 32, "kvm": False}
    return {"runners": [runner], "system": "x86_64-linux", "hypervisor": "qemu"} | size | fields


def wait_for_mtus(wanted):
    links = "cat /sys/class/net/br0/mtu /sys/class/net/vm-web/mtu"
    wait_for("the MTUs of br0 and its tap", lambda: alpha.succeed(links).split(), lambda seen: seen == [str(wanted)] * 2)


def wait_for_rules():
    wait_for("the anti-spoofing rules", lambda: alpha.succeed("nft list ruleset"), lambda rules: "!= @own4 drop" in rules)


def findings(check):
    found = json.loads(alpha.execute("blixard doctor --json", timeout=MAX_WAIT)[1])["findings"]
    assert any(one["check"] == check for one in found), found
    return " ".join(one["found"] for one in found if one["check"] == check and one["severity"] != "ok")


def wait_for_addresses(wanted):
    wait_for("web-0", lambda: row(status(alpha)["vms"], "instance", "web-0"), lambda seen: seen.get("addresses") == wanted)


with subtest("a VM gets neither the network's address nor the host's, and leaves the bridge's MTU alone"):
    start_all()
    alpha.succeed("ip link set eth1 mtu 9000", "ip addr add 10.9.0.1/29 dev br0")
    alpha.wait_until_succeeds("grep 10.9.0.1 /run/blixard/host-addresses.json")
    # The agent registers at its start, so the cluster knows the address by the time it has a capacity.
    alpha.succeed("sed -i 's/^cpus = 2/cpus = 3/' /etc/blixard/config.toml", "systemctl restart blixard")
    wait_for("the registration", lambda: status(alpha)["nodes"], lambda nodes: [n["maxVcpus"] for n in nodes] == [3])
    # Without the service, nothing corrects a tap that was attached with the wrong MTU.
    alpha.succeed("systemctl stop blixard-taps")
    vms = {"web": vm("web", addresses=["default"]), "routed": vm("routed", bridge="/none")}
    apply(alpha, {"version": 1, "vms": vms, "networks": {"default": ["10.9.0.0-10.9.0.7/29"]}})
    for instance in ("web-0", "routed-0"):
        wait_for_state(alpha, instance, "running")
    wait_for_mtus(9000)
    wait_for_addresses(["10.9.0.2"])
    for command in ("status", "vm ls", "vm show web"):
        assert "10.9.0.2" in alpha.execute(f"blixard {command}")[1], command

with subtest("doctor finds missing rules and a wrong MTU, and the service corrects both"):
    alpha.succeed("ip link set br0 mtu 8000", "ip link set br0 mtu 9000", "ip link set vm-web mtu 1500")
    assert "vm-web" in findings("antispoofing")
    assert "its tap vm-web has only 1500" in findings("mtu")
    alpha.succeed("systemctl start blixard-taps")
    wait_for_rules()
    wait_for_mtus(9000)
    assert findings("antispoofing") + findings("mtu") == ""

with subtest("the rules return after a flush of the ruleset or of their table"):
    for flush in ("flush ruleset", "flush table netdev blixard"):
        alpha.succeed(f"nft {flush}")
        wait_for_rules()

with subtest("taps follow the bridge, or the uplink of a bridge whose MTU is not set"):
    alpha.succeed("ip link set br0 mtu 1400")
    wait_for_mtus(1400)
    alpha.succeed("ip link del br0", "ip link add br0 type bridge", "ip link set br0 up")
    alpha.wait_until_succeeds("test -e /sys/class/net/br0/brif/vm-web")
    alpha.succeed("ip link set eth1 master br0", "ip addr add 192.168.1.1/24 dev br0")
    wait_for_mtus(9000)
    for mtu in (1500, 4000):
        alpha.succeed(f"ip link set eth1 mtu {mtu}")
        wait_for_mtus(mtu)

with subtest("a routed tap is up and on no bridge"):
    link = alpha.succeed("ip link show vm-routed")
    assert ",UP" in link and "master" not in link, link
    wait_for_health(alpha)

with subtest("doctor finds a firewall that drops bridged traffic, and a macvtap with IPv6"):
    alpha.succeed("nft add table ip filter")
    alpha.succeed("nft 'add chain ip filter FORWARD { type filter hook forward priority 0; policy drop; }'")
    alpha.succeed("ip link set br0 type bridge nf_call_iptables 1")
    has_br_netfilter = alpha.execute("test -e /proc/sys/net/bridge")[0] == 0
    assert ("table ip filter drops forwarded packets" in findings("firewall")) is has_br_netfilter
    alpha.succeed("nft add rule ip filter FORWARD iifname br0 oifname br0 accept")
    assert findings("firewall") == ""
    alpha.succeed("ip link add lower type veth peer name peer", "ip link add link lower name vm-direct type macvtap")
    assert "vm-direct" in findings("macvtap")
    alpha.succeed("ip link del vm-direct")
    assert findings("macvtap") == ""

with subtest("a host that takes a VM's address is reported, and a restart gives the VM another"):
    alpha.succeed("ip addr add 10.9.0.2/29 dev br0")
    conflict = "web-0 has the address 10.9.0.2, which is also an address of host alpha"
    wait_for("the conflict", lambda: status(alpha)["problems"], lambda problems: conflict in " ".join(problems))
    wait_for_addresses(["10.9.0.2"])
    alpha.succeed("blixard vm restart web-0", timeout=MAX_WAIT)
    wait_for_addresses(["10.9.0.1"])
    wait_for_health(alpha)
