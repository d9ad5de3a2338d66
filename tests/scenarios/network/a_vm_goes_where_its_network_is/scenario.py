"""A VM that needs a bridge and a secret runs only on a host with both, and keeps its assigned address."""

hosts = [alpha, beta]


def reason():
    return row(status(alpha)["vms"], "instance", "db-0").get("reason") or ""


def make_bridge(host, number, make="ip link add br-dmz type bridge forward_delay 0"):
    host.succeed(f"{make} && ip link set br-dmz up")
    host.succeed(f"ip addr add 10.7.0.{number}/24 dev br-dmz")


def add_secret(host):
    host.succeed("mkdir -m 751 /run/secrets && install -m 400 -o blixard-vm /dev/null /run/secrets/db-password")


def wait_for_address(host):
    asks = "curl --silent --max-time 2 http://10.7.0.100/"
    wait_for("db-0 to answer", lambda: host.execute(asks)[1], lambda text: "db-0" in text)


with subtest("the VM waits while no host has its bridge"):
    start_all()
    wait_for_cluster(hosts, servers=1)
    wanted = manifest(alpha)
    apply(alpha, wanted | {"vms": {}})
    wait_for("the VM to be gone", lambda: status(alpha)["vms"], lambda seen: not seen)
    vm = wanted["vms"]["db"]
    names = "cd bin && echo '#: vm-db-0 br-dmz' > blixard-bridges && echo '#: 02:00:00:00:01:6e vm-db-0' > blixard-addresses"
    (runner,) = {add_changed_runner(host, vm["runners"][0], names) for host in hosts}
    vm |= {"runners": [runner], "needs": ["bridge:br-dmz", "file:/run/secrets/db-password"], "addresses": ["br-dmz"]}
    apply(alpha, wanted | {"vms": {"db": vm}, "networks": {"br-dmz": ["10.7.0.100-10.7.0.101/24"]}})
    wait_for("the reason", reason, lambda why: "has no bridge br-dmz" in why)

with subtest("the VM runs on the host with the bridge and the secret, and responds only there"):
    make_bridge(beta, 2)
    wait_for("the other reason", reason, lambda why: "beta: has no file /run/secrets/db-password" in why)
    add_secret(beta)
    wait_for_state(alpha, "db-0", "running")
    assert is_active(beta, "db-0")
    wait_for_address(beta)
    assert answer(alpha, "db-0") == answer(beta, "db-0") == ""

with subtest("other machines on that network resolve the VM's name"):
    # All hosts of the rig have the same units.
    tells = "[Service]\nExecStart=\nExecStart=$(command -v blixard) gate taps --names"
    beta.succeed(
        "mkdir -p /run/systemd/system/blixard-taps.service.d",
        f'printf "{tells}" > /run/systemd/system/blixard-taps.service.d/names.conf',
        "systemctl daemon-reload && systemctl restart blixard-taps",
    )
    for host in hosts:
        host.succeed("systemctl unmask avahi-daemon.service avahi-daemon.socket && systemctl start avahi-daemon")
    for name in ("db.local", "db-0.local"):
        wait_for(name, lambda: beta.execute(f"getent hosts {name}", timeout=20)[1], lambda said: "10.7.0.100" in said, 60)

with subtest("after the bridge is recreated, the VM is reattached and announced to its neighbours"):
    announced = "arp saddr ip 10.7.0.100 arp daddr ip 10.7.0.100"
    beta.succeed(
        "ip link del br-dmz && ip link add br-new type bridge forward_delay 0",
        "ip link add port type veth peer name neighbour && ip link set port master br-new up && ip link set neighbour up",
        "nft 'add table netdev heard; add chain netdev heard of { type filter hook ingress device neighbour priority 0; }'",
        f"nft 'add rule netdev heard of {announced} counter'",
    )
    make_bridge(beta, 2, "ip link set br-new name br-dmz")
    wait_for("the announcement", lambda: beta.succeed("nft list table netdev heard"), lambda heard: "packets 0" not in heard)
    wait_for_address(beta)

# The agent notices this during the next subtests.
beta.succeed("ip link set neighbour down")

with subtest("the VM can use any address except those that another VM may be assigned"):
    for ip, can in (("10.7.0.101", False), ("10.7.0.9", True)):
        inside = f"blixard ssh db 'ip addr add {ip}/24 dev eth0; arping -U -c 1 -I eth0 {ip}' >&2"
        beta.succeed("ip neigh flush dev br-dmz", inside)
        assert (beta.execute(f"curl --silent --max-time 2 http://{ip}/")[0] == 0) is can, ip

with subtest("the VM keeps its address on another host"):
    make_bridge(alpha, 1)
    add_secret(alpha)
    beta.succeed("blixard node drain beta", timeout=MAX_WAIT)
    wait_for_address(alpha)

with subtest("a pulled cable is reported and keeps the VM away, unlike a bridge without an uplink"):
    assert "beta has no carrier on br-dmz" in wait_for_problem(alpha, "uplink-down")["message"]
    assert "alpha has no carrier" not in str(status(alpha)["problems"])
    alpha.succeed("blixard node uncordon beta")
    assert "no carrier on the network br-dmz" in alpha.fail("blixard vm move db-0 --to beta 2>&1")
