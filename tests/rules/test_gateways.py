"""What passes between a private network, its host, the tunnel and the outside."""

import socket

from traffic import Outcome, tcp, udp

from hosts import ALPHA, BETA, PrivateHost

DNS_PORT = 7428
VXLAN_PORT = 7427


class Gateways(PrivateHost):
    def test_guests_of_one_network_connect_with_segments_that_fit_the_tunnel(self) -> None:
        flow = tcp(self.app, (self.remote_web.ip, 9), self.remote_web)
        self.assertTrue(flow.works())
        self.assertEqual(flow.seen_ip, self.app.ip)
        self.assertLessEqual(flow.server_end.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG), 1330)

    def test_only_its_host_reaches_a_guest_from_another_network(self) -> None:
        self.assertTrue(tcp(self.host, (self.db.ip, 9), self.db).works())
        for client, server in ((self.app, self.db), (self.db, self.app), (self.db, self.remote_web), (self.outside, self.db),
                               (self.outside, self.web), (self.tunnel, self.app)):
            self.assertEqual(udp(client, (server.ip, 9), server).outcome, Outcome.DROPPED, (client.ip, server.ip))

    def test_a_guest_reaches_no_port_of_a_host_and_no_link_local_address(self) -> None:
        self.outside.configure("address add 169.254.1.1/32 dev eth0")
        self.host.configure(f"route add default via {self.outside.ip}")
        for ip in ("10.80.0.1", "10.80.0.254", "10.81.0.1", ALPHA, BETA, "169.254.74.1", self.tunnel.ip, "169.254.1.1"):
            for connect in (tcp, udp):
                flow = connect(self.app, (ip, 7420), self.host, self.outside, self.tunnel)
                self.assertEqual(flow.outcome, Outcome.DROPPED, ip)
        self.assertEqual(tcp(self.remote_web, ("10.80.0.254", 7420), self.host).outcome, Outcome.DROPPED)

    def test_only_nat_leads_outside(self) -> None:
        for connect in (tcp, udp):
            flow = connect(self.app, (self.outside.ip, 9), self.outside)
            self.assertTrue(flow.works())
            self.assertEqual(flow.seen_ip, ALPHA)
        self.assertEqual(udp(self.db, (self.outside.ip, 9), self.outside).outcome, Outcome.REFUSED)

    def test_the_gateway_serves_dns_and_dhcp_but_not_to_the_lan(self) -> None:
        for connect in (tcp, udp):
            for client in (self.app, self.host):
                self.assertEqual(connect(client, ("10.80.0.1", 53), self.host, port=DNS_PORT).outcome, Outcome.ARRIVED)
            self.assertEqual(connect(self.outside, ("10.80.0.1", DNS_PORT), self.host).outcome, Outcome.DROPPED)
        self.assertEqual(udp(self.db, ("10.81.0.1", 67), self.host).outcome, Outcome.ARRIVED)

    def test_vxlan_is_accepted_only_from_a_privileged_port_in_the_tunnel(self) -> None:
        for client, ip, port, outcome in ((self.outside, ALPHA, 600, Outcome.DROPPED),
                                          (self.outside, "169.254.74.1", 600, Outcome.DROPPED),
                                          (self.host, "127.0.0.1", 600, Outcome.DROPPED),
                                          (self.tunnel, "169.254.74.1", 6000, Outcome.DROPPED),
                                          (self.tunnel, "169.254.74.1", 600, Outcome.ARRIVED)):
            self.assertEqual(udp(client, (ip, VXLAN_PORT), self.host, source_port=port).outcome, outcome, (ip, port))
