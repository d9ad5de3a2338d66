"""Which frames a guest can get past its tap."""

import socket

from namespaces import settle
from networking.frames import (
    FRAGMENT,
    ICMPV6,
    NEIGHBOUR_ADVERTISEMENT,
    NEIGHBOUR_SOLICITATION,
    OPTIONS,
    ROUTER_ADVERTISEMENT,
    UDP,
    arp,
    datagram,
    extension,
    ipv6,
    ndp,
    tagged,
    udp,
)
from traffic import Peer, capture, received

from hosts import ALPHA, BETA, OTHER_MAC, SERVICE, FirewallHost, LanHost, PrivateHost

TABLE = "netdev blixard"


def honest(guest: Peer, ip6: str) -> dict[str, bytes]:
    return {"own": udp(guest.mac, guest.ip), "own ARP": arp(guest.mac, guest.ip),
            "own IPv6": ndp(guest.mac, NEIGHBOUR_ADVERTISEMENT, ip6, ip6), "DHCP": udp(guest.mac, "0.0.0.0", (68, 67))}


def unassigned(guest: Peer) -> dict[str, bytes]:
    return {"static": udp(guest.mac, "192.168.1.34"), "static ARP": arp(guest.mac, "192.168.1.34"),
            "static IPv6": ndp(guest.mac, NEIGHBOUR_SOLICITATION, "fd00::34"),
            "static target": ndp(guest.mac, NEIGHBOUR_ADVERTISEMENT, "::", "fe80::1")}


def host_claims(guest: Peer) -> dict[str, bytes]:
    return {"own host": arp(guest.mac, ALPHA), "other host": arp(guest.mac, BETA), "tagged": tagged(arp(guest.mac, BETA)),
            "solicitation": ndp(guest.mac, NEIGHBOUR_SOLICITATION, source="fd00::2"),
            "advertisement": ndp(guest.mac, NEIGHBOUR_ADVERTISEMENT, target="fd00::2")}


def claims(guest: Peer) -> dict[str, bytes]:
    return host_claims(guest) | {"VM": arp(guest.mac, "192.168.1.160"), "MAC": udp(OTHER_MAC, guest.ip),
                                 "IPv6 of a VM": ndp(guest.mac, NEIGHBOUR_ADVERTISEMENT, target="fd00::1ff")}


def forgeries(guest: Peer, ip6: str) -> dict[str, bytes]:
    return {"from a VM": udp(guest.mac, "192.168.1.160"), "from a host": udp(guest.mac, ALPHA),
            "from IPv6 of a VM": ipv6(guest.mac, ("fd00::1ff", "ff02::1"), UDP, datagram(9, 9)),
            "host's gateway": arp(guest.mac, "192.168.1.253"), "lease": udp(guest.mac, guest.ip, (67, 68)),
            "IPv6 lease": ipv6(guest.mac, (ip6, "ff02::1"), UDP, datagram(547, 546)),
            "route": ndp(guest.mac, ROUTER_ADVERTISEMENT, ip6)}


class OnLans(LanHost):
    def test_a_guest_without_an_assigned_address_cannot_claim_that_of_a_host(self) -> None:
        guest = self.plain
        self.assert_filters(guest, self.outside, passes=unassigned(guest) | {"MAC": udp(OTHER_MAC, guest.ip)},
                            drops=host_claims(guest))
        self.assertEqual(self.recorded(TABLE, "seen-host?"), {("vm-plain", ip) for ip in (ALPHA, BETA, "fd00::2")})

    def test_forgeries_are_delivered_and_recorded_by_default(self) -> None:
        guest = self.web
        self.assert_filters(guest, self.outside, passes=honest(guest, "fd00::100") | unassigned(guest), drops={})
        self.assertEqual(self.recorded(TABLE, "seen-*"), set())
        self.assert_filters(guest, self.outside, passes=forgeries(guest, "fd00::100"), drops=claims(guest))
        for name, ips in {"seen-foreign?": [ALPHA, "192.168.1.160", "192.168.1.253", "fd00::1ff"],
                          "seen-dhcp?": [guest.ip, "fd00::100"], "seen-advertisement?": ["fd00::100"]}.items():
            self.assertEqual(self.recorded(TABLE, name), {("vm-web", ip) for ip in ips})

    def test_the_option_drops_forgeries_even_if_the_records_are_full(self) -> None:
        guest = self.strict
        self.nft(f"delete table {TABLE}")
        self.load({"size 1024": "size 1"})
        forged = claims(guest) | forgeries(guest, "fd00::101") | {"gateway": arp(guest.mac, "192.168.1.254")}
        self.assert_filters(guest, self.outside, passes=honest(guest, "fd00::101") | unassigned(guest), drops=forged)
        self.assertEqual(len(self.recorded(TABLE, "seen-foreign4")), 1)

    def test_a_router_sends_for_others_but_claims_no_host_or_vm(self) -> None:
        guest = self.router
        allowed = honest(guest, "fd00::102") | forgeries(guest, "fd00::102") | {"gateway": arp(guest.mac, "192.168.1.254")}
        self.assert_filters(guest, self.outside, passes=allowed | unassigned(guest), drops=claims(guest))

    def test_a_reload_replaces_static_sets_and_keeps_the_records(self) -> None:
        old = {"old": arp(self.plain.mac, BETA)}
        new = {"new": arp(self.plain.mac, "192.168.1.3")}
        self.assert_filters(self.plain, self.outside, passes=new, drops=old)
        self.load({f"{ALPHA}, {BETA}": f"{ALPHA}, 192.168.1.3"})
        self.assert_filters(self.plain, self.outside, passes=old, drops=new)
        self.assertEqual(self.recorded(TABLE, "seen-host4"), {("vm-plain", BETA), ("vm-plain", "192.168.1.3")})


class OnPrivateNetworks(PrivateHost):
    def test_a_guest_sends_only_from_its_own_addresses(self) -> None:
        mac = self.app.mac
        ip = self.app.ip
        own = {"own": udp(mac, ip), "own ARP": arp(mac, ip), "probe": arp(mac, "0.0.0.0")}
        foreign = udp(mac, self.web.ip)
        self.assert_filters(self.app, self.remote_web, passes=own, drops={
            "MAC": udp(self.web.mac, ip), "IP": foreign, "no IP": udp(mac, "0.0.0.0"), "service": udp(mac, SERVICE),
            "ARP": arp(mac, self.web.ip), "gateway": arp(mac, "10.80.0.1"), "ARP MAC": arp(mac, ip, self.web.mac),
            "lease": udp(mac, ip, (67, 68)), "DHCP": udp(mac, "0.0.0.0", (68, 67)), "IPv6": ndp(mac, ROUTER_ADVERTISEMENT),
            "tagged": tagged(foreign), "tagged twice": tagged(tagged(foreign))})
        self.assertEqual(self.recorded(TABLE, "seen-*"), {("vm-app", self.web.ip), ("vm-app", "10.80.0.1")})

    def test_a_replica_uses_the_address_of_its_service_without_announcing_it(self) -> None:
        listener = capture(self.app)
        frames = {"IP": udp(self.web.mac, SERVICE), "ARP": arp(self.web.mac, SERVICE)}
        self.assert_filters(self.web, self.app, passes=frames, drops={})
        self.assertIn(arp(self.web.mac, self.web.ip)[6:], b"".join(received(listener)))


class WithFirewalls(FirewallHost):
    def test_a_guest_forges_nothing_and_is_limited_to_its_addresses_if_any_is_known(self) -> None:
        # The outbound rules would hide a gap.
        self.nft("delete table netdev blixard-firewall")
        for guest, ip6 in ((self.web, "fd00::100"), (self.fixed, "fd00::33"), (self.closed, "fd00::44")):
            own = honest(guest, ip6)
            forged = claims(guest) | forgeries(guest, ip6) | {
                "ARP MAC": arp(guest.mac, guest.ip, OTHER_MAC), "unusual lease": udp(guest.mac, guest.ip, (9, 68)),
                "hidden": ipv6(guest.mac, (ip6, "ff02::1"), FRAGMENT, extension(OPTIONS, 1) + extension(ICMPV6)),
                "tagged twice": tagged(tagged(own["own"]))}
            (own if guest is self.closed else forged).update(unassigned(guest))
            with self.subTest(guest.ip):
                self.assert_filters(guest, self.outside, passes=own, drops=forged)

    def test_multicast_of_the_host_on_a_tap_is_not_recorded_as_a_forgery(self) -> None:
        self.host.configure("address add fe80::1/64 dev vm-web nodad")
        self.host.open_socket(socket.AF_INET6, socket.SOCK_DGRAM).sendto(b"", ("ff02::1", 9, 0, 21))
        settle()
        self.assertEqual(self.recorded(TABLE, "seen-*"), set())
