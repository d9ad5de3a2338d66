"""Kept client addresses, outbound addresses, port ranges, and the ports of hosts that guests may reach."""

from traffic import Outcome, tcp, udp

from hosts import ALPHA, BETA, FLOATING, PROVIDER_ADDRESS, REMOTE_CLIENT, SERVICE, PublicHost

# As Docker or `networking.nat` may.
MASQUERADE_ALL = "table ip other { chain out { type nat hook postrouting priority srcnat; masquerade; }; }"
DOCKER = """table ip docker {{ chain {hook} {{ type nat hook {hook} priority -100;
    fib daddr type local tcp dport 80 dnat to 10.80.0.2; }}; }}"""


class Public(PublicHost):
    def setUp(self) -> None:
        super().setUp()
        self.replicas = {self.web, self.remote_web}

    def test_an_outside_client_keeps_its_address_and_reaches_only_the_local_replica(self) -> None:
        self.nft("-f -", MASQUERADE_ALL)
        for connect, target in ((tcp, (FLOATING, 80)), (udp, (ALPHA, 10000)), (udp, (ALPHA, 19999))):
            flows = [connect(self.outside, target, *self.replicas, source_ip=REMOTE_CLIENT) for _ in self.replicas]
            seen = {(flow.server, flow.seen_ip, flow.works()) for flow in flows}
            self.assertEqual(seen, {(self.web, REMOTE_CLIENT, True)})

    def test_a_program_of_the_host_keeps_its_address_too(self) -> None:
        flow = tcp(self.host, (FLOATING, 80), *self.replicas, source_ip=ALPHA)
        self.assertEqual((flow.server, flow.seen_ip, flow.works()), (self.web, ALPHA, True))

    def test_the_holder_appears_with_its_own_address(self) -> None:
        flow = tcp(self.host, (FLOATING, 80), *self.replicas, source_ip=FLOATING)
        self.assertEqual((flow.seen_ip, flow.works()), (ALPHA, True))

    def test_docker_does_not_take_over_a_port_that_it_publishes_later(self) -> None:
        for hook, client in (("prerouting", self.outside), ("output", self.host)):
            self.nft("-f -", DOCKER.format(hook=hook))
            self.assertEqual(tcp(client, (FLOATING, 80), self.app, *self.replicas).server, self.web, hook)

    def test_guests_and_the_internal_address_still_reach_all_replicas(self) -> None:
        for client, ip, source in ((self.app, FLOATING, ""), (self.web, FLOATING, ""), (self.host, SERVICE, ALPHA)):
            flows = [tcp(client, (ip, 80), *self.replicas, source_ip=source) for _ in self.replicas]
            self.assertEqual({flow.server for flow in flows}, self.replicas, ip)
            self.assertEqual({(flow.seen_ip, flow.works()) for flow in flows}, {("10.80.0.254", True)}, ip)

    def test_an_outside_client_cannot_pose_as_a_neighbour(self) -> None:
        self.outside.configure("address add 10.80.0.99/32 dev eth0")
        self.assertEqual(udp(self.outside, (ALPHA, 10000), *self.replicas, source_ip="10.80.0.99").outcome, Outcome.DROPPED)

    def test_the_host_keeps_the_ports_around_a_range_and_those_of_its_listeners(self) -> None:
        for port in (9999, 10005, 20000):
            self.assertEqual(udp(self.outside, (ALPHA, port), self.host, *self.replicas).server, self.host, port)

    def test_only_the_vm_with_an_outbound_address_sends_from_it(self) -> None:
        for connect in (tcp, udp):
            flows = [connect(guest, (self.outside.ip, 25), self.outside) for guest in (self.app, self.web)]
            self.assertEqual([(flow.seen_ip, flow.works()) for flow in flows], [(PROVIDER_ADDRESS, True), (ALPHA, True)])
        self.assertEqual(tcp(self.app, (self.provider.ip, 25), self.provider).seen_ip, "192.168.5.1")

    def test_the_masquerade_is_never_installed_without_the_outbound_address(self) -> None:
        self.nft("delete table ip blixard-services")
        self.assertEqual(tcp(self.app, (self.outside.ip, 25), self.outside).seen_ip, PROVIDER_ADDRESS)

    def test_a_former_holder_serves_what_the_provider_still_delivers(self) -> None:
        self.host.configure(f"address delete {PROVIDER_ADDRESS}/32 dev br0")
        self.assertTrue(tcp(self.outside, (PROVIDER_ADDRESS, 25), self.app).works())
        self.assertEqual(tcp(self.outside, (PROVIDER_ADDRESS, 22), self.host).outcome, Outcome.REFUSED)

    def test_a_loop_while_an_address_moves_aborts_no_handshake(self) -> None:
        self.host.configure(f"address delete {FLOATING}/32 dev br0", f"route add {FLOATING} via {self.outside.ip}")
        self.outside.configure(f"route add {FLOATING} via {ALPHA}")
        self.outside.sysctl("ipv4/ip_forward", 1)
        for namespace, link in ((self.host, "br0"), (self.outside, "eth0")):
            for scope in ("all", link):
                namespace.sysctl(f"ipv4/conf/{scope}/send_redirects", 0)
        self.assertEqual(tcp(self.provider, (FLOATING, 80), *self.replicas).outcome, Outcome.DROPPED)

    def test_guests_reach_only_the_declared_port_of_each_host(self) -> None:
        for guest in (self.app, self.db):
            for ip, server in ((ALPHA, self.host), (BETA, self.outside)):
                self.assertTrue(tcp(guest, (ip, 443), server).works(), (guest.ip, ip))
                for connect, port in ((udp, 443), (tcp, 7420)):
                    self.assertEqual(connect(guest, (ip, port), server).outcome, Outcome.DROPPED, (guest.ip, ip, port))
        self.assertEqual(tcp(self.db, (REMOTE_CLIENT, 443), self.outside).server, None)
        self.assertEqual(tcp(self.app, (FLOATING, 443), self.host).outcome, Outcome.REFUSED)

    def test_a_host_port_is_on_no_floating_address(self) -> None:
        self.assertEqual(tcp(self.db, (FLOATING, 443), self.host).outcome, Outcome.DROPPED)
        self.host.configure(f"address delete {FLOATING}/32 dev br0")
        self.outside.configure(f"address add {FLOATING}/32 dev eth0")
        self.assertEqual(tcp(self.db, (FLOATING, 443), self.outside).outcome, Outcome.DROPPED)
