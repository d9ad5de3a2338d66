"""Hosts install and repair the rules, links and DNS of their networks. tests/rules has what each rule drops."""

import manifests
import tunnels
from networking.frames import NEIGHBOUR_ADVERTISEMENT, arp, ndp, passed, udp
from stand_ins import StandIn

OTHER_MAC = "02:00:00:00:09:09"

hosts = [alpha, beta]
tunnels.prepare(hosts)
manifests.remove(hosts)


def declare(*guests, **fields):
    apply(alpha, {"version": 1, "vms": {guest.name: guest.spec for guest in guests}} | fields)


def boot(guest, ip=None):
    shown = wait_for_state(alpha, f"{guest.name}-0", "running")
    guest.boot(named(hosts, shown["node"]), ip or shown["addresses"][0])


def wait_until_passed(guest, frames, expected):
    wait_for(f"the rules of {guest.name}", lambda: sorted(passed(guest, frames)), lambda seen: seen == sorted(expected))


def wait_for_lease(guest):
    guest.host.wait_until_succeeds(guest.inside(f"busybox udhcpc -qn -T 1 -s /bin/true 2>&1 | grep 'lease of {guest.ip} '"))


with subtest("without any range, no guest can claim the address of a host, even of one that joins later"):
    alpha.start()
    wait_for_cluster([alpha])
    typo = StandIn([alpha], "typo", None, host="alpha")
    declare(typo)
    boot(typo, "192.168.1.33")
    claims = {
        "own host": arp(typo.mac, "192.168.1.1"),
        "ARP": arp(typo.mac, "192.168.1.2"),
        "advertisement": ndp(typo.mac, NEIGHBOUR_ADVERTISEMENT, target="fd00::2"),
    }
    wait_until_passed(typo, claims, set(claims) - {"own host"})
    beta.succeed("ip addr add fd00::2/64 dev br0 nodad")
    wait_for_cluster(hosts, servers=1)
    wait_until_passed(typo, claims, [])
    typo.wait_until_reaches("192.168.1.2")
    problem = wait_for_problem(alpha, "host-address-claimed")
    assert problem["message"].startswith("typo-0 has claimed the address 192.168.1."), problem
    typo.halt()
    follow_hint(alpha, problem, "restart")

with subtest("other forgeries on a LAN are reported, dropped with the option, and allowed for a router"):
    lan = {"networks": {"default": ["192.168.1.150-192.168.1.160/24", "fd00::100-fd00::1ff/64"]}}
    web = StandIn(hosts, "web", "default", placement={"preferredHosts": ["beta"]})
    beta.succeed("ip route replace default via 192.168.1.253")
    declare(web, **lan)
    boot(web)
    run = process(web.host, "web-0")
    always = {"own": ndp(web.mac, NEIGHBOUR_ADVERTISEMENT, "fd00::100", "fd00::100")}
    never = {"VM": arp(web.mac, "192.168.1.151"), "MAC": udp(OTHER_MAC, web.ip)}
    forged = {"gateway": arp(web.mac, "192.168.1.254"), "host's gateway": arp(web.mac, "192.168.1.253"),
              "lease": udp(web.mac, web.ip, (67, 68))}
    wait_until_passed(web, always | forged, always | forged)
    assert "are delivered" in wait_for_problem(alpha, "spoofing-detected")["message"]
    wait_for_health(alpha)
    lan["antiSpoofing"] = {"default": ["192.168.1.254"]}
    declare(web, **lan)
    wait_until_passed(web, always | never | forged, always)
    web.spec["router"] = True
    declare(web, **lan)
    wait_until_passed(web, forged, forged)
    assert process(web.host, "web-0") == run

with subtest("after a move, the new host's own bridge finds a guest that has sent nothing"):
    (target,) = set(hosts) - {web.host}
    target.succeed(f"ping -c 1 {web.ip}", f"ip neigh replace {web.ip} lladdr {web.mac} dev br0 nud permanent")
    web.halt()
    alpha.succeed(f"blixard vm move web-0 --to {target.name}", timeout=MAX_WAIT)
    boot(web)
    target.succeed(f"ping -c 1 -w 20 {web.ip}")
    web.halt()

with subtest("on a private network, a guest sends only from its own addresses, from its first frame on"):
    private = {"privateNetworks": {"front": {"subnet": "10.80.0.0/24"}, "back": {"subnet": "10.81.0.0/24", "nat": False}}}
    app = StandIn(hosts, "app", "front", host="beta")
    peer = StandIn(hosts, "peer", "front", host="alpha")
    declare(app, peer, **private)
    for guest in (peer, app):
        boot(guest)
    assert not passed(app, {"forged": udp(app.mac, peer.ip)})
    app.halt()
    beta.succeed("systemctl stop blixard-taps", "blixard vm restart app-0 --no-wait")
    beta.wait_until_succeeds("pgrep -f '[g]ate vm app-0' && ip link show vm-app")
    assert not is_active(beta, "app-0")
    beta.succeed("systemctl start blixard-taps")
    boot(app)

# It takes alpha seconds to notice this. Meanwhile, the subtests use only the server of beta.
alpha.wait_until_succeeds("timeout 2 ping -c 1 peer-0.front.internal")
alpha.succeed("systemctl kill --signal=STOP blixard-dns")

with subtest("DHCP gives a leased address to a new MAC address, without a restart of the server"):
    wait_for_lease(app)
    server = beta.get_unit_property("blixard-dns.service", "MainPID")
    leased = app.ip
    app.halt()
    app = StandIn(hosts, "app", "front", host="beta")
    declare(app, peer, **private)
    wait_for("the new runner", lambda: wait_for_state(alpha, "app-0", "running")["runner"], app.spec["runners"].__contains__)
    boot(app)
    wait_for_lease(app)
    assert (app.ip, beta.get_unit_property("blixard-dns.service", "MainPID")) == (leased, server)

with subtest("a guest reaches its network, and only NAT leads outside"):
    alpha.network.attach_rig()
    for ip in (peer.ip, "10.80.0.1", "10.80.0.254", "192.168.1.254"):
        app.wait_until_reaches(ip)
    beta.succeed("nft list chain inet blixard forward | grep 'bx-back.*reject'")

with subtest("a host forwards a port to a guest on another host, and reports when forwarding is off"):
    # The NixOS firewall drops these with filterForward.
    beta.succeed("ip link set bx-front type bridge nf_call_iptables 1",
                 "nft 'add table strict; add chain strict passing { type filter hook forward priority 0; };"
                 " add rule strict passing ct state invalid drop'")
    beta.succeed(f"systemd-run {app.inside('socat TCP-LISTEN:80,fork EXEC:id')}")
    alpha.succeed("nft 'add table ports; add chain ports nat { type nat hook prerouting priority dstnat; };"
                  f" add rule ports nat tcp dport 8080 dnat to {app.ip}:80'")
    beta.wait_until_succeeds("socat -u TCP:192.168.1.1:8080,connect-timeout=2 - | grep root")
    assert "front: 10.80.0.254/24" in alpha.succeed("blixard node show alpha")
    beta.succeed("sysctl net.ipv4.ip_forward=0")
    problem = wait_for("the setting", lambda: wait_for_problem(alpha, "network-unavailable"),
                       lambda seen: "forwarding is off" in seen["message"])
    beta.succeed(problem["hint"].split("`")[1])

with subtest("deleted links and rules return"):
    beta.succeed("nft flush ruleset", "ip link del bx-front", f"ip link del bxv{0x0a5000}")
    for ip in (peer.ip, "192.168.1.254"):
        app.wait_until_reaches(ip)
    wait_until_passed(app, {"own": udp(app.mac, app.ip), "forged": udp(app.mac, peer.ip)}, ["own"])
    beta.wait_until_succeeds(app.inside(f"busybox nslookup -type=a peer-0.front.internal 10.80.0.1 | grep {peer.ip}"))

with subtest("so do deleted files, routes and resolver settings, and the frozen DNS server is replaced"):
    bridge = beta.succeed("cat /sys/class/net/bx-front/ifindex")
    # A running network service would recreate a file before rm has removed its directory.
    beta.succeed("systemctl kill -s STOP blixard-taps", "rm -r /run/blixard/dns /run/blixard/network")
    beta.succeed("systemctl kill -s CONT blixard-taps", "ip route flush dev bx-front", "resolvectl revert bx-front")
    alpha.succeed("resolvectl flush-caches")
    for host in hosts:
        host.wait_until_succeeds("cd /run/blixard && ls dns/names network/directory.json"
                                 " && timeout 2 ping -c 1 peer-0.front.internal")
    assert beta.succeed("cat /sys/class/net/bx-front/ifindex") == bridge

with subtest("the host's own DNS server can listen on all addresses, and guests keep theirs"):
    beta.succeed("systemctl stop systemd-resolved", "systemd-run --unit=own-dns --service-type=forking dnsmasq --no-resolv")
    beta.succeed("systemctl restart blixard-dns")
    lookup = f"busybox nslookup -type=a peer-0.front.internal 10.80.0.1 | grep {peer.ip}"
    for command in (lookup, "socat -u /dev/null TCP:10.80.0.1:53"):
        beta.wait_until_succeeds(command)
        beta.wait_until_succeeds(app.inside(command))
    # A lookup may have activated systemd-resolved meanwhile, which has then turned its stub listener off.
    beta.succeed("systemctl is-active own-dns", "systemctl stop own-dns", "systemctl restart systemd-resolved")

with subtest("a DNS server that cannot start is reported until it can"):
    drop_ins = "/run/systemd/system/blixard-dns.service.d"
    beta.succeed(f"mkdir {drop_ins}", f"printf '[Service]\\nExecStartPre=false\\n' > {drop_ins}/broken.conf",
                 "systemctl daemon-reload", "systemctl stop blixard-dns")
    problem = wait_for_problem(alpha, "network-unavailable")
    assert "DNS and DHCP server" in problem["message"] and "on beta" in problem["message"], problem
    beta.succeed(f"rm -r {drop_ins}", "systemctl daemon-reload")
    wait_for_health(alpha)

with subtest("a DNS flow that began without the redirect is removed"):
    flow = "-p udp -s 10.80.0.99 -d 10.80.0.1 --sport 5300 --dport 53"
    beta.succeed(f"conntrack -I {flow} -t 600", f"conntrack -G {flow}", "nft delete table inet blixard")
    beta.wait_until_fails(f"conntrack -G {flow}", timeout=MAX_WAIT)

with subtest("a guest gets the real address of its host, and the other entries of /etc/hosts"):
    alpha.succeed("dnsmasq --bind-interfaces --listen-address=192.168.1.1 --no-resolv --address=/own.example/192.0.2.1")
    beta.succeed("printf '127.0.0.2 own.example\\n192.0.2.2 nas.own.example\\n' >> /etc/hosts")
    beta.succeed("resolvectl dns br0 192.168.1.1")
    beta.wait_until_succeeds("resolvectl query own.example | grep 127.0.0.2")
    for name, ip in (("own.example", "192.0.2.1"), ("nas.own.example", "192.0.2.2")):
        beta.wait_until_succeeds(app.inside(f"busybox nslookup -type=a {name} 10.80.0.1 | grep {ip}"))

with subtest("a subnet that a host uses is refused there, and a removed network leaves nothing behind"):
    beta.succeed("ip addr add 10.81.0.100/25 dev br0")
    wait_for("the overlap", lambda: wait_for_problem(alpha, "network-unavailable"), lambda seen: "10.81" in seen["message"])
    beta.succeed("ip addr del 10.81.0.100/25 dev br0", "ip addr add 10.82.7.1/16 dev br0")
    wait_for_health(alpha)
    declare(privateNetworks={"other": {"subnet": "10.82.0.0/24"}})
    assert "overlaps 10.82.7.1/16 on br0" in wait_for_problem(alpha, "network-unavailable")["message"]
    alpha.wait_until_succeeds("blixard node show alpha | grep 'other: 10.82.0.254/24'")
    beta.succeed("ip route add 203.0.113.0/24 via 10.82.0.1 dev br0 onlink", "ip addr del 10.82.7.1/16 dev br0")
    wait_for("the route", lambda: wait_for_problem(alpha, "network-unavailable"), lambda seen: "a route" in seen["message"])
    beta.wait_until_fails("ip link | grep bx || nft list table inet blixard || systemctl is-active blixard-dns")
