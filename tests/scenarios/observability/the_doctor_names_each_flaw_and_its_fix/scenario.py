"""Hosts are given real flaws, one after the other. `blixard doctor` on the leader names each, and none once it is fixed."""

hosts = [alpha, beta, gamma]
# These depend on the machine that the rig runs on, and on what else it has to do.
OF_MACHINE = ["kvm", "fsync", "disk", "lease", "watchdog"]
CERTIFY = ("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost "
           "-keyout /etc/blixard/web.key -out /etc/blixard/web.crt 2> /dev/null -days")


def findings():
    return json.loads(leader.execute("blixard doctor --json", timeout=MAX_WAIT)[1])["findings"]


def wait_for_findings(*wanted):
    """Until only these are wrong, each a host and a check. Returns them."""
    return wait_for(
        f"the findings {wanted}",
        lambda: [found for found in findings() if found["severity"] != "ok" and found["check"] not in OF_MACHINE],
        lambda seen: {(found["host"], found["check"]) for found in seen} == {(host.name, of) for host, of in wanted},
    )


def wait_for_problems(words, of):
    """Until the status on each host says this once of each of these hosts, and of no other."""
    for asked in hosts:
        wait_for(
            f"the status on {asked.name}",
            lambda asked=asked: sorted(line.split()[0] for line in status(asked)["problems"] if words in line),
            lambda seen: seen == [host.name for host in of],
        )


with subtest("a certificate for browsers that is missing or short is found, and a new one takes no restart"):
    gamma.skewable("blixard.service")
    start_all()
    leader = named(hosts, wait_for_cluster(hosts)["leader"])
    [one, other] = [host for host in hosts if host is not leader]
    assert "/etc/blixard/web.crt" in wait_for_findings(*[(host, "ports") for host in hosts])[0]["found"]
    assert "cannot load its web UI certificate" in leader.fail("blixard status")
    wait_for_problems("cannot load its web UI certificate", hosts)
    for host in hosts:
        host.succeed(f"{CERTIFY} {3 if host is one else 90}")
    assert "expires in 2d" in wait_for_findings((one, "certificates"))[0]["found"]
    one.succeed(f"{CERTIFY} 90")
    wait_for_findings()
    assert one.succeed("curl --silent --cacert /etc/blixard/web.crt https://localhost:7421/health") == "ok\n"
    wait_for_problems("cannot load its web UI certificate", [])

with subtest("a browser that comes without TLS is told so"):
    assert "an address that starts with https://" in one.fail("curl --silent --fail-with-body localhost:7421/health")

with subtest("each check is made on each host"):
    seen = findings()
    assert len({(found["host"], found["check"]) for found in seen}) == 3 * 15, seen
    assert "; 8.0 s is normal" in row(seen, "check", "lease")["found"], seen
    said = leader.execute("blixard doctor")[1]
    assert "alpha, beta, gamma: no watchdog is configured" in said, said
    assert "fix: set services.blixard.settings.fence" in said, said
    assert "disk write latency is" in leader.execute("blixard doctor beta")[1]

with subtest("a clock that is wrong"):
    gamma.skew(-300)
    assert "s behind the other hosts" in wait_for_findings((gamma, "clock"))[0]["found"]
    gamma.skew(0)

with subtest("another MTU"):
    one.succeed("ip link set br0 mtu 1400")
    assert "br0 has MTU 1400, but 1500 on other hosts" in wait_for_findings((one, "mtu"))[0]["found"]
    leader.fail("blixard doctor")
    one.succeed("ip link set br0 mtu 1500")

with subtest("volumes that no VM uses"):
    one.succeed("mkdir -p /var/lib/blixard/vms/db-0.given-up-1; echo > /var/lib/blixard/vms/db-0.given-up-1/data.img")
    assert "vms/db-0.given-up-1" in wait_for_findings((one, "orphans"))[0]["fix"]
    one.succeed("rm -r /var/lib/blixard/vms/db-0.given-up-1")

with subtest("two followers that don't reach each other, which the status doesn't show"):
    network.partition([one.name], [other.name])
    wait_for_findings((one, "ports"), (other, "ports"))
    network.heal()

with subtest("a host whose agent is away; then a port that is taken, a bridge that is missing, and a later release"):
    one.succeed("systemctl stop blixard")
    assert "not checked: " in wait_for_findings((one, "ports"))[0]["found"]
    one.succeed("systemd-run --unit taker nc -6lk 7421", "sed -i s/br0/br9/ /etc/blixard/config.toml")
    one.wait_until_succeeds("ss -tln | grep 7421")
    upgrade(one)
    rest = [(one, "bridge"), *[(host, "versions") for host in hosts]]
    assert "cannot listen on [::]:7421" in row(wait_for_findings((one, "ports"), *rest), "check", "ports")["found"]
    wait_for_problems("cannot listen on", [one])
    one.succeed("systemctl stop taker")
    wait_for_findings(*rest)
    wait_for_problems("cannot listen on", [])
