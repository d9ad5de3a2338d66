"""The links and guests of the hosts in agent/net/tests/network/hosts.rs, which each test gets anew."""

import contextlib
import json
import unittest
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from image import image
from namespaces import Namespace, isolate
from traffic import Peer, delivered

GOLDEN = Path(__file__).resolve().parents[2] / "agent/net/tests/network"
# The machine's nft may be too old for the rules, so they get that of the rig's hosts.
HOST_ROOT = image() / "root"
ALPHA = "192.168.1.1"
BETA = "192.168.1.2"
FLOATING = "192.168.1.80"
PROVIDER_ADDRESS = "203.0.113.10"
SERVICE = "10.80.0.190"
SECOND_UPLINK = "192.168.5.1"
REMOTE_CLIENT = "198.51.100.7"
HOST_MAC = "06:b1:78:00:00:00"
OTHER_MAC = "02:00:00:00:09:09"


class HostTest(unittest.TestCase):
    """Has the host alpha, and a machine on its LAN that also has the address of beta."""

    file: str

    @classmethod
    def setUpClass(cls) -> None:
        isolate()

    def setUp(self) -> None:
        self.host = Namespace(self.enterContext(contextlib.ExitStack()))
        self.host.sysctl("ipv4/ip_forward", 1)
        self._commands = {self.host: ["link set lo up"]}
        self.add_bridge(10, "br0", f"{ALPHA}/24")
        self.outside = self.add_peer(30, "uplink", "br0", "192.168.1.253", BETA)
        self.add_links()
        for namespace, commands in self._commands.items():
            namespace.configure(*commands)
        self.load()
        self.host.wait_for_links()

    def add_links(self) -> None:
        raise NotImplementedError

    def add_addresses(self, link: str, *addresses: str) -> None:
        self._commands[self.host] += [f"address add {address} dev {link}" for address in addresses]

    def add_bridge(self, index: int, name: str, *addresses: str) -> None:
        self._commands[self.host].append(f"link add {name} index {index} address {HOST_MAC} up type bridge mcast_snooping 0")
        self.add_addresses(name, *addresses)

    def add_peer(self, index: int, link: str, bridge: str | None, ip: str, *other_ips: str) -> Peer:
        """Adds a machine behind a veth, with alpha as its gateway."""
        peer = Peer(self.host.resources, f"02:00:00:00:00:{index}", ip)
        master = f"master {bridge}" if bridge else ""
        self._commands[self.host].append(f"link add {link} index {index} {master} up type veth"
                                         f" peer name eth0 index 99 address {peer.mac} netns {peer.path}")
        self._commands[peer] = ["link set eth0 up", f"address add {ip}/24 dev eth0",
                                *(f"address add {other}/32 dev eth0" for other in other_ips),
                                f"route add default via {ip.rpartition('.')[0]}.1"]
        return peer

    def nft(self, arguments: str, stdin: str = "") -> str:
        return self.host.run("chroot", str(HOST_ROOT), "/usr/sbin/nft", *arguments.split(), stdin=stdin)

    def load(self, replacements: dict[str, str] | None = None) -> None:
        rules = (GOLDEN / self.file).read_text()
        for old, new in (replacements or {}).items():
            assert old in rules, f"{self.file} lacks {old!r}"
            rules = rules.replace(old, new)
        self.nft("-f -", rules)

    def _objects(self, table: str, pattern: str, *kinds: str) -> list[Any]:
        listing = json.loads(self.nft(f"--json list table {table}"))["nftables"]
        found = [one[kind] for one in listing for kind in kinds if kind in one and fnmatchcase(one[kind]["name"], pattern)]
        assert found, f"{table} lacks {pattern}"
        return found

    def packets(self, table: str, pattern: str) -> int:
        """Returns the sum of the counters whose names match."""
        return sum(counter["packets"] for counter in self._objects(table, pattern, "counter"))

    def recorded(self, table: str, pattern: str) -> set[tuple[str | int, ...]]:
        """Returns the elements of the dynamic sets whose names match."""
        sets = self._objects(table, pattern, "set")
        return {tuple(element["elem"]["val"]["concat"]) for one in sets for element in one.get("elem", [])}

    def assert_filters(self, sender: Peer, receiver: Peer, *, passes: dict[str, bytes], drops: dict[str, bytes]) -> None:
        self.assertFalse(passes.keys() & drops.keys())
        self.assertEqual(delivered(sender, receiver, passes | drops), set(passes))


class LanHost(HostTest):
    file = "lan.nft"

    def add_links(self) -> None:
        self.plain = self.add_peer(21, "vm-plain", "br0", "192.168.1.33")
        self.web = self.add_peer(22, "vm-web", "br0", "192.168.1.150")
        # The rules name no bridge, so one serves as both LANs.
        self.strict = self.add_peer(23, "vm-strict", "br0", "192.168.1.151")
        self.router = self.add_peer(24, "vm-router", "br0", "192.168.1.152")


class PrivateHost(HostTest):
    file = "private.nft"

    def add_links(self) -> None:
        self.add_addresses("br0", f"{FLOATING}/32")
        self.tunnel = self.add_peer(11, "blixard0", None, "169.254.74.2")
        self.add_addresses("blixard0", "169.254.74.1/24")
        self.add_bridge(12, "bx-front", "10.80.0.254/24", "10.80.0.1/32", f"{SERVICE}/24")
        self.add_bridge(13, "bx-back", "10.81.0.254/24", "10.81.0.1/32")
        self.remote_web = self.add_peer(14, "bxv675840", "bx-front", "10.80.0.4", SERVICE)
        # On beta, the rules of its tap would keep the service's address out of ARP.
        self.remote_web.sysctl("ipv4/conf/all/arp_announce", 2)
        self.app = self.add_peer(21, "vm-app", "bx-front", "10.80.0.2")
        self.web = self.add_peer(22, "vm-web", "bx-front", "10.80.0.3", SERVICE)
        self.db = self.add_peer(23, "vm-db", "bx-back", "10.81.0.2")
        self.add_bridge(16, "br1", f"{SECOND_UPLINK}/24")
        self.provider = self.add_peer(31, "uplink2", "br1", "192.168.5.254", REMOTE_CLIENT)


class PublicHost(PrivateHost):
    file = "public.nft"

    def add_links(self) -> None:
        super().add_links()
        self.add_addresses("br0", f"{PROVIDER_ADDRESS}/32")
        self._commands[self.outside].append(f"address add {REMOTE_CLIENT}/32 dev eth0")
        self._commands[self.host].append(f"route add default via {self.outside.ip}")


class LoginHost(PrivateHost):
    """Has the rules of `PrivateHost`, and those for the login ports of `web` and `plain`."""

    def add_links(self) -> None:
        super().add_links()
        self.plain = self.add_peer(24, "vm-plain", "br0", "192.168.1.33")
        self.open = self.add_peer(25, "vm-open", "br0", "192.168.1.34")

    def load(self, replacements: dict[str, str] | None = None) -> None:
        super().load(replacements)
        self.nft("-f -", (GOLDEN / "logins.nft").read_text())


class FirewallHost(HostTest):
    file = "firewalls.nft"

    def add_links(self) -> None:
        self.web = self.add_peer(21, "vm-web", "br0", "192.168.1.150")
        self.fixed = self.add_peer(22, "vm-fixed", "br0", "192.168.1.33")
        self.closed = self.add_peer(23, "vm-closed", "br0", "192.168.1.44")
