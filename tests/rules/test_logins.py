"""Who reaches a login port. `plain` has one on the LAN and `web` on a private network, and `open` has none."""

from networking.frames import TCP, ipv4, ipv6
from test_firewalls import ACK, NOBODY, SYN, segment
from traffic import Outcome, tcp, udp

from hosts import ALPHA, BETA, LoginHost

LOGIN = 7426


def response(flags: int) -> bytes:
    """Returns a segment from the login port."""
    return LOGIN.to_bytes(2) + segment(9, flags)[2:]


class LoginPorts(LoginHost):
    def test_only_root_on_its_host_connects(self) -> None:
        for guest, neighbour in ((self.plain, self.open), (self.web, self.app)):
            self.assertTrue(tcp(self.host, (guest.ip, LOGIN), guest).works())
            self.assertEqual(tcp(self.host, (guest.ip, LOGIN), guest, user=NOBODY).outcome, Outcome.DROPPED)
            self.assertEqual(tcp(neighbour, (guest.ip, LOGIN), guest).outcome, Outcome.DROPPED)
        self.assertEqual(tcp(self.outside, (self.plain.ip, LOGIN), self.plain, source_ip=BETA).outcome, Outcome.DROPPED)
        self.assertEqual(tcp(self.remote_web, (self.web.ip, LOGIN), self.web).outcome, Outcome.DROPPED)

    def test_a_client_that_gets_the_hosts_address_does_not_connect(self) -> None:
        self.assertEqual(tcp(self.app, (self.plain.ip, 80), self.plain).seen_ip, ALPHA)
        self.assertEqual(tcp(self.app, (self.plain.ip, LOGIN), self.plain).outcome, Outcome.DROPPED)

        self.nft("-f -", f"""table ip own {{ chain prerouting {{
            type nat hook prerouting priority dstnat
            iifname br0 tcp dport {{ 81, {LOGIN} }} dnat to {self.web.ip}; }}; }}""")
        self.assertEqual(tcp(self.outside, (ALPHA, 81), self.web).seen_ip, "10.80.0.254")
        self.assertEqual(tcp(self.outside, (ALPHA, LOGIN), self.web).outcome, Outcome.DROPPED)

    def test_other_ports_guests_and_outgoing_connections_are_not_affected(self) -> None:
        self.assertTrue(tcp(self.outside, (self.plain.ip, 22), self.plain).works())
        self.assertTrue(udp(self.outside, (self.plain.ip, LOGIN), self.plain).works())
        self.assertTrue(tcp(self.plain, (self.open.ip, LOGIN), self.open).works())
        self.assertTrue(tcp(self.plain, (self.outside.ip, 80), self.outside, source_port=LOGIN).works())

    def test_the_handshake_is_filtered_in_both_directions_and_ip_versions(self) -> None:
        other, login = (ipv6(self.outside.mac, ("fd00::9", "fd00::33"), TCP, segment(port, SYN)) for port in (1, LOGIN))
        self.assert_filters(self.outside, self.plain, passes={"other": other}, drops={"login": login})
        mac = self.plain.mac
        self.assert_filters(self.plain, self.outside, passes={
            "host": ipv4(mac, (self.plain.ip, ALPHA), TCP, response(SYN | ACK)),
            "host over IPv6": ipv6(mac, ("fd00::33", "fd00::1"), TCP, response(SYN | ACK)),
        }, drops={
            "stranger": ipv4(mac, (self.plain.ip, self.outside.ip), TCP, response(SYN | ACK)),
            "stranger over IPv6": ipv6(mac, ("fd00::33", "fd00::9"), TCP, response(SYN | ACK)),
        })
