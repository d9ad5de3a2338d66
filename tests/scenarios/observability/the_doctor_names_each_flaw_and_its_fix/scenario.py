"""Injects real faults one at a time. `blixard doctor` on the leader reports each until it is fixed."""

hosts = [alpha, beta, gamma]
# These depend on the rig's machine and its load.
OF_MACHINE = ["kvm", "fsync", "disk", "lease", "watchdog"]
CERTIFY = ("openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost "
           "-keyout /etc/blixard/web.key -out /etc/blixard/web.crt 2> /dev/null -days")


def findings():
    return json.loads(leader.execute("blixard doctor --json", timeout=MAX_WAIT)[1])["findings"]


def wait_for_findings(*wanted):
    """Waits until only these (host, check) pairs fail, and returns them."""
    return wait_for(
        f"the findings {wanted}",
        lambda: [found for found in findings() if found["severity"] != "ok" and found["check"] not in OF_MACHINE],
        lambda seen: {(found["host"], found["check"]) for found in seen} == {(host.name, of) for host, of in wanted},
    )


def wait_for_problems(words, of):
    """Waits until every host's status reports this once for each of these hosts, and for no other."""
    for queried in hosts:
        wait_for(
            f"the status on {queried.name}",
            lambda queried=queried: sorted(line.split()[0] for line in status(queried)["problems"] if words in line),
            lambda seen: seen == [host.name for host in of],
        )


def wait_for_notice(code, host):
    """Waits until the leader's status has this code for this host only."""
    wait_for(code, lambda: [it["subject"]["name"] for it in status(leader)["problemDetails"] if it["code"] == code],
             lambda seen: seen == [host.name])


with subtest("a missing or expiring browser certificate is reported, and a new one requires no restart"):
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
    wait_for_notice("certificate-expiring", one)
    one.succeed(f"{CERTIFY} 90")
    wait_for_findings()
    assert one.succeed("curl --silent --cacert /etc/blixard/web.crt https://localhost:7421/health") == "ok\n"
    wait_for_problems("cannot load its web UI certificate", [])

with subtest("a browser that connects without TLS gets an explanation"):
    assert "an address that starts with https://" in one.fail("curl --silent --fail-with-body localhost:7421/health")

with subtest("each check runs on each host"):
    seen = findings()
    assert len({(found["host"], found["check"]) for found in seen}) == 3 * 20, seen
    assert "; 8.0 s is normal" in row(seen, "check", "lease")["found"], seen
    said = leader.execute("blixard doctor")[1]
    assert "alpha, beta, gamma: no watchdog is configured" in said, said
    assert "fix: set services.blixard.settings.fence" in said, said
    assert "disk write latency is" in leader.execute("blixard doctor beta")[1]

with subtest("a wrong clock"):
    gamma.skew(-300)
    assert "s behind the other hosts" in wait_for_findings((gamma, "clock"))[0]["found"]
    wait_for_notice("clock-skew", gamma)
    gamma.skew(0)

with subtest("a mismatched MTU"):
    one.succeed("ip link set br0 mtu 1400")
    assert "br0 has MTU 1400, but 1500 on other hosts" in wait_for_findings((one, "mtu"))[0]["found"]
    leader.fail("blixard doctor")
    one.succeed("ip link set br0 mtu 1500")

with subtest("volumes that no VM uses"):
    one.succeed("mkdir -p /var/lib/blixard/vms/db-0.given-up-1; echo > /var/lib/blixard/vms/db-0.given-up-1/data.img")
    assert "delete-copy db-0.given-up-1" in wait_for_findings((one, "orphans"))[0]["fix"]
    one.succeed("rm -r /var/lib/blixard/vms/db-0.given-up-1")

with subtest("two followers that cannot reach each other, which status does not show"):
    network.partition([one.name], [other.name])
    wait_for_findings((one, "ports"), (other, "ports"))
    network.heal()

with subtest("a stopped agent; then a port in use, a missing bridge and a newer release"):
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
