"""A host routes only for its guests, alone reaches a login port, and closes its own ports to user networking."""

import contextlib

import tunnels

GUEST = "192.168.1.100"
LOGIN_PORT = 7426
# QEMU connects to such a port of its own for each forwarded connection.
EPHEMERAL = 50000
# The guest has a static address, so QEMU's network is that of the LAN. `host` leads to the host's loopback interface.
LOOPBACK = "192.168.1.250"
FORWARDED = "192.168.1.251"
USER_NETWORK = (f"user,id=net0,net=192.168.1.0/24,host={LOOPBACK},dhcpstart={GUEST},hostfwd=tcp::8080-:80,"
                f"guestfwd=tcp:{FORWARDED}:1-cmd:/usr/bin/busybox nc 127.0.0.1 6000")

tunnels.prepare([alpha])


def eventually(command):
    return alpha.wait_until_succeeds(command, timeout=MAX_WAIT)


def add_machine(name, ip, attachment):
    """Adds a machine behind a veth, with the first address of its subnet as its gateway."""
    gateway = ip.rpartition(".")[0] + ".1"
    alpha.succeed(f"ip netns add {name} && ip link add {name} up type veth peer name eth0 netns {name} && {attachment}",
                  f"ip -n {name} address add {ip}/24 dev eth0 && ip -n {name} link set eth0 up",
                  f"ip -n {name} route add default via {gateway}")


def connects(machine, ip, port):
    return alpha.execute(f"ip netns exec {machine} socat -u OPEN:/dev/null TCP:{ip}:{port},connect-timeout=2")[0] == 0


def on_console(name, command):
    """Runs a command in the guest, and returns the console's log."""
    keys = shlex.quote(f"{command}; echo {name}-$((6 * 7))")
    alpha.succeed(f"echo {keys} | blixard console web-0")
    return wait_for("the command to end", lambda: alpha.succeed("blixard logs web"), lambda log: f"{name}-42" in log)


def update(change, **fields):
    runner = add_changed_runner(alpha, web["runners"][0], change)
    apply(alpha, wanted | {"vms": {"web": web | {"runners": [runner]} | fields}})


def flush(table):
    alpha.succeed(f"nft delete table {table}")
    eventually(f"nft list table {table}")


@contextlib.contextmanager
def restarted_with_a_damaged_file():
    """Restarts the network service while it cannot read the VM's file, and no agent repairs that."""
    installed = "/run/blixard/vms/web-0.json"
    alpha.succeed("systemctl stop blixard", f"cp -p {installed} /run", f"truncate -s 9 {installed}",
                  "systemctl restart blixard-taps")
    yield
    alpha.succeed(f"mv /run/web-0.json {installed}", "systemctl start blixard")
    wait_for_cluster([alpha])


with subtest("the host does not route between its other links, but passes translated and bridged traffic"):
    wait_for_cluster([alpha])
    wanted = manifest(alpha)
    web = wanted["vms"]["web"]
    wait_for_vm([alpha], "web-0")
    add_machine("public", "198.51.100.2", "ip address add 198.51.100.1/24 dev public")
    add_machine("lan", "192.168.1.77", "ip link set lan master br0")
    alpha.succeed("sysctl -q -e net.bridge.bridge-nf-call-iptables=1")
    wait_for("bridged traffic", lambda: connects("lan", GUEST, 80), bool)

    alpha.succeed("systemd-run ip netns exec lan socat TCP-LISTEN:2049,fork EXEC:true",
                  "nft 'add table ip own; add chain ip own in { type nat hook prerouting priority dstnat; }; "
                  "add rule ip own in tcp dport 12049 dnat to 192.168.1.77:2049'")
    wait_for("translated traffic", lambda: connects("public", "198.51.100.1", 12049), bool)
    assert not connects("public", "192.168.1.77", 2049)

with subtest("the forwarding filter returns after a flush, and outlasts its unit, as does forwarding"):
    FILTER = "ip blixard-forwarding"
    RULES = f"nft list chain {FILTER} forward"
    alpha.succeed("systemctl stop blixard-forwarding-filter")
    assert connects("public", "198.51.100.1", 12049)
    for command in (f"flush table {FILTER}", "flush ruleset"):
        alpha.succeed(f"nft {command}")
        eventually(f"{RULES} | grep drop")
        assert not connects("public", "192.168.1.77", 2049)

with subtest("at boot, the unit installs the same filter without the network service"):
    restored = alpha.succeed(RULES)
    alpha.succeed("systemctl stop blixard-taps", f"nft delete table {FILTER}")
    assert connects("public", "192.168.1.77", 2049)
    alpha.succeed("systemctl start blixard-forwarding-filter")
    assert alpha.succeed(RULES) == restored
    assert not connects("public", "192.168.1.77", 2049)
    alpha.succeed("systemctl start blixard-taps")

with subtest("a filter that cannot be restored is reported"):
    lock = f"delete table {FILTER}; add table {FILTER} {{ flags owner; }}"
    alpha.succeed(f"systemd-run --unit lock sh -c \"(echo '{lock}'; sleep infinity) | nft -i\"")
    assert "routes between" in wait_for_problem(alpha, "firewall-not-enforced")["message"]
    alpha.succeed("systemctl stop lock")
    eventually(f"{RULES} | grep drop")

with subtest("logins use the runner's port, which only the host reaches"):
    update(f"echo '#: {LOGIN_PORT}' > bin/blixard-login-port", ready=f'exec:[ "${{SSH_CONNECTION##* }}" = {LOGIN_PORT} ]')
    eventually("nft list table netdev blixard-login")
    wait_for("the guest to boot", lambda: connects("lan", GUEST, 80), bool)
    on_console("server", f"dropbear -s -R -p {LOGIN_PORT}")
    wait_for_state(alpha, "web-0", "running")
    assert alpha.succeed("blixard ssh web 'echo $SSH_CONNECTION'").split()[-1] == str(LOGIN_PORT)
    flush("netdev blixard-login")
    assert connects("lan", GUEST, 22)
    assert not connects("lan", GUEST, LOGIN_PORT)

with subtest("the login port stays closed without the VM's file"), restarted_with_a_damaged_file():
    assert not connects("lan", GUEST, LOGIN_PORT)
    flush("netdev blixard-login")
    assert connects("lan", GUEST, 22)
    assert not connects("lan", GUEST, LOGIN_PORT)

with subtest("a guest with user networking reaches only the forwarded port of its host"):
    for port, name in ((5432, "secret"), (EPHEMERAL, "secret"), (6000, "forwarded")):
        alpha.succeed(f"systemd-run socat TCP-LISTEN:{port},fork,reuseaddr 'SYSTEM:echo the-{name}'")
    update(f"sed -i -E \"s|-netdev tap,[^ ]*|-netdev '{USER_NETWORK}'|\" bin/microvm-run"
           " && rm share/microvm/tap-interfaces")
    eventually("curl -sf -m 2 http://127.0.0.1:8080/ | grep web-0")
    with restarted_with_a_damaged_file():
        flush("inet blixard-loopback")
    # This is how a container engine publishes a port on the loopback interface.
    alpha.succeed("nft 'add table ip own; add chain ip own out { type nat hook output priority -100; }; "
                  f"add rule ip own out ip daddr 127.0.0.1 tcp dport {{ 81, {EPHEMERAL + 1} }} dnat to 127.0.0.1:5432'")
    targets = [f"{LOOPBACK} {port}" for port in (5432, 81, EPHEMERAL, EPHEMERAL + 1)]
    targets += ["198.51.100.1 5432", f"{FORWARDED} 1"]
    attempts = "; ".join(f"nc -w 2 {target}" for target in targets)
    seen = on_console("attempts", f"ip route replace default via {LOOPBACK}; {attempts}")
    assert "the-forwarded" in seen and "the-secret" not in seen, seen
    assert "the-secret" in alpha.succeed("setpriv --reuid blixard-vm socat -u TCP:127.0.0.1:5432 -")

with subtest("a task with user networking starts only once the host's ports are closed to it"):
    probe = "/usr/bin/socat -u TCP:127.0.0.1:5432 -; /usr/bin/socat -u TCP:127.0.0.1:6000 -"
    script = f"{probe}\nexec true -netdev 'user,id=a,guestfwd=tcp:10.0.2.9:1-tcp:127.0.0.1:6000'"
    runner = add_stand_in_runner(alpha, "job", "qemu", script, "true")
    said = alpha.execute(f"blixard task run --memory 100M --wait -- {runner} 2>&1", timeout=MAX_WAIT)[1]
    assert "the-forwarded" in said and "the-secret" not in said, said

    alpha.succeed("systemctl stop blixard-taps")
    said = alpha.execute(f"blixard task run --memory 100M --wait -- {runner} 2>&1", timeout=MAX_WAIT)[1]
    assert "the-" not in said, said
    alpha.succeed("journalctl --grep 'not closed to its user networking'")
