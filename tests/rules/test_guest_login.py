"""The rule with which a NixOS guest keeps its login port from its own tunnels. Here, `host` plays that guest."""

from pathlib import Path

from traffic import Outcome, tcp

from hosts import ALPHA, HostTest

RULES = Path(__file__).resolve().parents[2] / "modules/guest/login-port.nft"
LOGIN = 7426
IN_TUNNEL = "100.64.0.1"


class GuestLoginPort(HostTest):
    def add_links(self) -> None:
        self.vpn_peer = self.add_peer(21, "tunnel0", None, "100.64.0.2")
        self.add_addresses("tunnel0", f"{IN_TUNNEL}/24")

    def load(self, replacements: dict[str, str] | None = None) -> None:
        # sshd loads the rules again at each of its starts.
        for _ in range(2):
            self.nft(f"--define port={LOGIN} -f -", RULES.read_text())

    def test_only_a_virtual_link_other_than_a_bridge_is_blocked(self) -> None:
        self.assertEqual(tcp(self.vpn_peer, (IN_TUNNEL, LOGIN), self.host).outcome, Outcome.DROPPED)
        self.assertTrue(tcp(self.vpn_peer, (IN_TUNNEL, 22), self.host).works())
        self.assertTrue(tcp(self.outside, (ALPHA, LOGIN), self.host).works())
        # Like a network card, the loopback has no kind.
        self.assertTrue(tcp(self.host, ("127.0.0.1", LOGIN), self.host).works())
