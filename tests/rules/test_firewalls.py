"""What the firewalls of VMs pass. `web` allows port 1 inbound, `fixed` allows it outbound, and `closed` allows nothing."""

import struct
from functools import partial

from networking.frames import (
    FRAGMENT,
    ICMPV6,
    NEIGHBOUR_SOLICITATION,
    OPTIONS,
    ROUTER_ADVERTISEMENT,
    ROUTING,
    TCP,
    UDP,
    arp,
    datagram,
    extension,
    ipv4,
    ipv6,
    ndp,
    tagged,
)
from traffic import Outcome, Peer, tcp, udp

from hosts import ALPHA, BETA, FirewallHost

TAPS = "netdev blixard-firewall"
TRANSLATED = "ip blixard-firewall"
FIN, SYN, ACK = 0x01, 0x02, 0x10
MORE_FRAGMENTS = 0x2000
GRE = 47
NOBODY = 65534


def segment(port: int, flags: int) -> bytes:
    return struct.pack("!HHQBB6x", 9, port, 0, 0x50, flags)


def attempts(sender: Peer, receiver: Peer, ips6: tuple[str, str]) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Returns frames that a rule for port 1 must pass, and frames that it must drop."""
    four = partial(ipv4, sender.mac, (sender.ip, receiver.ip))
    six = partial(ipv6, sender.mac, ips6)

    def to(port: int) -> dict[str, bytes]:
        return {f"UDP {port}": four(UDP, datagram(9, port)), f"SYN {port}": four(TCP, segment(port, SYN)),
                f"SYN and FIN {port}": four(TCP, segment(port, SYN | FIN)),
                f"first {port}": four(UDP, datagram(9, port), MORE_FRAGMENTS),
                f"options {port}": six(OPTIONS, extension(OPTIONS) + extension(UDP) + datagram(9, port)),
                f"atomic {port}": six(FRAGMENT, extension(TCP) + segment(port, SYN))}

    later = {"later": four(UDP, bytes(8), 100), "later IPv6": six(FRAGMENT, extension(UDP, 800) + bytes(8))}
    return to(1) | later, to(2) | {
        "tagged": tagged(to(2)["UDP 2"]), "tagged twice": tagged(tagged(to(2)["UDP 2"])), "GRE": four(GRE, bytes(8)),
        "flags in the padding": four(TCP, segment(2, ACK)[:8], MORE_FRAGMENTS) + segment(2, ACK)[8:],
        "overlap": four(TCP, segment(1, SYN)[8:], 1), "hidden": six(FRAGMENT, extension(OPTIONS, 1) + extension(ICMPV6)),
        "source route": six(ROUTING, extension(TCP) + segment(1, SYN)), "ping": six(ICMPV6, b"\x80" + bytes(7))}


class Firewalls(FirewallHost):
    def test_only_allowed_connections_and_their_responses_pass(self) -> None:
        for client, server, ports in ((self.outside, self.web, [1]), (self.web, self.outside, [1, 2]),
                                      (self.fixed, self.outside, [1]), (self.outside, self.fixed, [1, 2]),
                                      (self.outside, self.closed, []), (self.closed, self.outside, [])):
            for connect in (tcp, udp):
                for port in (1, 2):
                    flow = connect(client, (server.ip, port), server)
                    expected = (Outcome.ARRIVED, True) if port in ports else (Outcome.DROPPED, False)
                    self.assertEqual((flow.outcome, flow.works()), expected, (connect, client.ip, server.ip, port))

    def test_tags_fragments_and_extension_headers_bypass_no_rule(self) -> None:
        good, bad = attempts(self.outside, self.fixed, ("fd00::9", "fd00::33"))
        self.assert_filters(self.outside, self.fixed, passes=good | bad, drops={})
        good, bad = attempts(self.outside, self.web, ("fd00::9", "fd00::100"))
        self.assert_filters(self.outside, self.web, passes=good, drops=bad)
        good, bad = attempts(self.fixed, self.outside, ("fd00::33", "fd00::9"))
        self.assert_filters(self.fixed, self.outside, passes=good, drops=bad)

    def test_a_guest_without_rules_only_finds_its_address_and_neighbours(self) -> None:
        for sender, receiver, ports in ((self.closed, self.outside, (68, 67)), (self.outside, self.closed, (67, 68))):
            good, bad = attempts(sender, receiver, ("fd00::8", "fd00::9"))
            self.assert_filters(sender, receiver, drops=good | bad, passes={
                "ARP": arp(sender.mac, sender.ip),
                "DHCP": ipv4(sender.mac, (sender.ip, "255.255.255.255"), UDP, datagram(*ports)),
                "NDP": ipv6(sender.mac, ("fd00::8", "fd00::254"), ICMPV6, bytes([NEIGHBOUR_SOLICITATION]) + bytes(23))})

    def test_a_guest_with_assigned_addresses_gets_no_router_advertisement(self) -> None:
        frames = {"route": ndp(self.outside.mac, ROUTER_ADVERTISEMENT)}
        self.assert_filters(self.outside, self.web, passes={}, drops=frames)
        self.assert_filters(self.outside, self.closed, passes=frames, drops={})

    def test_a_private_address_on_the_lan_matches_no_rule(self) -> None:
        self.outside.configure("address add 10.80.0.9/32 dev eth0")
        self.host.configure(f"route add default via {self.outside.ip}")
        self.assertEqual(udp(self.outside, (self.web.ip, 1), self.web, source_ip="10.80.0.9").outcome, Outcome.DROPPED)
        self.assertEqual(tcp(self.outside, (ALPHA, 8001), self.web, port=1, source_ip="10.80.0.9").outcome, Outcome.DROPPED)

    def test_a_published_port_is_checked_before_it_is_masqueraded(self) -> None:
        flow = tcp(self.outside, (ALPHA, 8001), self.web, port=1)
        self.assertEqual((flow.seen_ip, flow.works()), (ALPHA, True))
        self.assertEqual(tcp(self.outside, (ALPHA, 8002), self.web, port=2).outcome, Outcome.DROPPED)
        self.assertEqual(self.packets(TRANSLATED, "vm-web.inbound.1.*"), 1)
        self.assertGreater(self.packets(TRANSLATED, "vm-web.inbound.dropped"), 0)
        self.assertEqual(self.packets(TAPS, "vm-web.inbound.1.*"), 0)

    def test_only_root_on_its_host_needs_no_rule(self) -> None:
        for guest in (self.web, self.closed):
            self.assertTrue(tcp(self.host, (guest.ip, 2), guest).works())
            self.assertEqual(tcp(self.host, (guest.ip, 2), guest, user=NOBODY).outcome, Outcome.DROPPED)
            self.assertEqual(tcp(self.outside, (guest.ip, 2), guest, source_ip=BETA).outcome, Outcome.DROPPED)
        self.assertTrue(tcp(self.host, (self.web.ip, 1), self.web, user=NOBODY).works())

    def test_a_udp_request_admits_only_its_response(self) -> None:
        udp(self.web, (self.outside.ip, 53), self.outside, source_port=5000)

        def response(ip: str, *ports: int) -> bytes:
            return ipv4(self.outside.mac, (ip, self.web.ip), UDP, datagram(*ports))

        self.assert_filters(self.outside, self.web, passes={"response": response(self.outside.ip, 53, 5000)}, drops={
            "address": response("192.168.1.9", 53, 5000), "source port": response(self.outside.ip, 54, 5000),
            "target port": response(self.outside.ip, 53, 5001)})

    def test_udp_requests_beyond_the_limit_pass_and_are_counted(self) -> None:
        self.nft(f"delete table {TAPS}")
        self.load({"size 262144": "size 2"})
        flows = [udp(self.web, (self.outside.ip, 53), self.outside) for _ in range(5)]
        self.assertEqual({flow.outcome for flow in flows}, {Outcome.ARRIVED})
        self.assertEqual([flow.works() for flow in flows], [True, True, False, False, False])
        self.assertEqual(self.packets(TAPS, "overflow-web"), 3)

    def test_a_reload_replaces_the_rules_and_keeps_flows_connections_and_counters(self) -> None:
        flows = [tcp(self.outside, (self.web.ip, 1), self.web), tcp(self.outside, (ALPHA, 8001), self.web, port=1),
                 udp(self.web, (self.outside.ip, 53), self.outside)]
        self.load({"tcp dport 1 ": "tcp dport 3 "})
        self.assertEqual([flow.works() for flow in flows], [True] * 3)
        self.assertEqual([self.packets(table, "vm-web.inbound.1.*") for table in (TAPS, TRANSLATED)], [1, 1])
        self.assertEqual([tcp(self.outside, (self.web.ip, port), self.web).works() for port in (1, 3)], [False, True])
