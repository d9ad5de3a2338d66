"""Turns the output of survey.sh into the facts from which hosts/machine.nix configures a host."""

import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import NotRequired, Required, TypedDict

from boot_loader import BootLoader, read_boot_loader
from findings import Findings
from ip_json import IpAddress, IpLink, IpRoute, RouteMetrics
from resolvers import nameservers

# The uids of NixOS's normal users.
NORMAL_UIDS = range(1000, 30000)
BLIXARD_INTERFACES = ("blixard", "bx-")
FLOATING_LABEL = "blixard-float"
# The interfaces that reach a physical network through another one.
STACKED_KINDS = ("bond", "team", "vlan")
WHOLE_NETWORK = "all its network settings"


class NetworkdAddress(TypedDict):
    Address: str
    Peer: NotRequired[str]


class NetworkdRoute(TypedDict, total=False):
    Destination: Required[str]
    Gateway: str
    GatewayOnLink: bool
    Metric: int
    PreferredSource: str
    MTUBytes: str


class LinkFacts(TypedDict):
    interface: str
    permanentMac: str
    bridge: str | None
    isMain: bool
    mac: str
    mtu: int
    addresses: list[NetworkdAddress]
    routes: list[NetworkdRoute]


class Capacity(TypedDict):
    cpus: int
    diskMiB: int
    memoryMiB: int


class Facts(TypedDict):
    """The content of facts-NAME.json. `links` and `bootLoader` are null if the host needs a module of its own for them."""

    bootLoader: BootLoader | None
    capacity: Capacity
    hostId: str | None
    links: list[LinkFacts] | None
    nameservers: list[str]
    sshPort: int
    stateVersion: str


def parse_sections(output: str) -> dict[str, str]:
    parts = re.split(r"^@@ (\S+)$", output, flags=re.MULTILINE)[1:]
    return {name: text.strip() for name, text in zip(parts[::2], parts[1::2], strict=True)}


def is_of_another_machine(path: Path, address: str, interfaces: str) -> bool:
    """Compares the main link in a file of facts with a host's address, and with any listing of its interfaces."""
    try:
        facts: Facts = json.loads(path.read_bytes())
        return any(
            link["permanentMac"].lower() not in interfaces
            or address not in [one["Address"].partition("/")[0] for one in link["addresses"]]
            for link in facts["links"] or [] if link["isMain"])
    except (OSError, ValueError, KeyError, TypeError):
        # The build names what is wrong with the file.
        return False


@dataclass
class Survey:
    sections: dict[str, str]
    address: str
    findings: Findings = field(default_factory=Findings)
    removed_interfaces: set[str] = field(default_factory=set)

    def facts(self) -> Facts:
        self._note_users()
        links = self._links()
        return {
            "bootLoader": read_boot_loader(self.sections, self.findings),
            "capacity": {
                "cpus": int(self.sections["cpus"]),
                "diskMiB": int(self.sections["disk-mib"]),
                "memoryMiB": int(self.sections["memory-kib"]) // 1024,
            },
            "hostId": self.sections["host-id"] or None,
            "links": links,
            "nameservers": nameservers(self.sections, self.removed_interfaces, self.findings),
            "sshPort": int(self.sections["ssh-port"]),
            "stateVersion": self._state_version(),
        }

    def _note_users(self) -> None:
        uids = dict(line.split(":") for line in self.sections["passwd"].splitlines())
        if users := [user for user in self.sections["users"].split() if int(uids.get(user, 0)) in NORMAL_UIDS]:
            self.findings.warn(f"the deployment removes these users, unless host.nix declares them: {', '.join(users)}")

    def _state_version(self) -> str:
        versions: set[str] = set(re.findall(r'stateVersion *=[^"]*"(\d\d[.]\d\d)"', self.sections["state-versions"]))
        if len(versions) == 1:
            return versions.pop()
        release = self.sections["release"]
        self.findings.warn(f"/etc/nixos does not show its stateVersion; correct {release} if it was installed earlier")
        return release

    def _links(self) -> list[LinkFacts] | None:
        is_reproducible = self._has_plain_routing()
        links: list[IpLink] = json.loads(self.sections["links"])
        kept: list[LinkFacts] = []
        for link in links:
            addresses = [one for one in link["addr_info"] if self._is_kept(one)]
            name = link["ifname"]
            if name.startswith(BLIXARD_INTERFACES):
                continue
            if not addresses:
                if _kind(link) in ("bridge", *STACKED_KINDS):
                    self.findings.warn(f"the deployment does not keep the interface {name}")
                continue
            routes = self._routes(name)
            is_main = any(one["local"] == self.address for one in addresses)
            ports = [other for other in links if other.get("master") == name and _kind(other) != "tun"]
            # Beside a card, a veth belongs to a container.
            ports = [port for port in ports if _kind(port) != "veth"] or ports
            is_bridge = _kind(link) == "bridge" and len(ports) == 1 and not _filters_vlans(link)
            card = ports[0] if is_bridge else link
            if not self._is_wired(card, is_main):
                kind = _kind(card) or ("Wi-Fi" if card["link_type"] == "ether" else card["link_type"])
                if is_main or any(route["Destination"].endswith("/0") for route in routes):
                    self.findings.stop(f"its uplink {name} is not a plain wired interface ({kind})", WHOLE_NETWORK)
                    is_reproducible = False
                elif any(_kind(one) in (None, *STACKED_KINDS) for one in [link, *ports]) and name != "lo":
                    self.findings.stop(f"{name} is not a plain wired interface ({kind})", "the settings of that interface")
                else:
                    self.findings.warn(f"the deployment does not keep the interface {name}")
                    self.removed_interfaces.add(name)
                continue
            for leased in (one["local"] for one in addresses if one.get("dynamic")):
                self.findings.warn(f"its dynamic address {leased} becomes static; reserve it in the DHCP server")
            kept.append({
                "interface": card["ifname"],
                "permanentMac": card.get("permaddr", card["address"]),
                "bridge": name if is_bridge else None,
                "isMain": is_main,
                "mac": link["address"],
                "mtu": link["mtu"],
                "addresses": [_address(one) for one in addresses],
                "routes": routes,
            })
        if not is_reproducible:
            return None
        # networkd does not add a route until its source address exists.
        sources = {route["PreferredSource"] for link in kept for route in link["routes"] if "PreferredSource" in route}
        for source in sorted(sources - {one["Address"].partition("/")[0] for link in kept for one in link["addresses"]}):
            self.findings.stop(f"a route has the source address {source}, which is not kept", "that address")
        if not any(link["isMain"] for link in kept):
            self.findings.warn(f"no interface has {self.address}; check that the other hosts reach it at that address")
        return kept

    def _has_plain_routing(self) -> bool:
        for route in self._read_routes("routes4") + self._read_routes("routes6"):
            if "nexthops" in route and route.get("protocol") != "ra":
                self.findings.stop(f"its route to {route['dst']} has several paths", WHOLE_NETWORK)
                return False
            if "type" in route:
                self.findings.warn(f"the deployment does not keep the {route['type']} route to {route['dst']}")
        for rule in (" ".join(line.split()) for line in self.sections["rules"].splitlines()):
            # The rules of VPN clients apply to all sources. A rule for one source selects its uplink.
            if "from all" not in rule:
                self.findings.stop(f"it routes by source address ({rule})", WHOLE_NETWORK)
                return False
            self.findings.warn(f"the deployment does not keep the routing rule {rule}")
        return True

    def _read_routes(self, section: str) -> list[IpRoute]:
        routes: list[IpRoute] = json.loads(self.sections[section] or "[]")
        return routes

    def _is_kept(self, address: IpAddress) -> bool:
        if address.get("label") == FLOATING_LABEL:
            return False
        # Router advertisements provide the dynamic IPv6 addresses again.
        is_advertised = address["family"] == "inet6" and address.get("dynamic", False)
        return address["local"] == self.address or (address["scope"] == "global" and not is_advertised)

    def _is_wired(self, link: IpLink, is_main: bool) -> bool:
        # A host in a container has a veth. Any other veth belongs to a container on the host.
        is_card = _kind(link) is None or (_kind(link) == "veth" and is_main)
        return is_card and link["link_type"] == "ether" and link["ifname"] not in self.sections["wireless"].split()

    def _routes(self, interface: str) -> list[NetworkdRoute]:
        """Returns the routes that neither an address nor a router advertisement brings back, in networkd's terms."""
        routes = []
        for section, everywhere in (("routes4", "0.0.0.0/0"), ("routes6", "::/0")):
            for found in self._read_routes(section):
                if found.get("dev") != interface or found.get("protocol") in ("kernel", "ra"):
                    continue
                route: NetworkdRoute = {"Destination": everywhere if found["dst"] == "default" else found["dst"]}
                if gateway := found.get("gateway") or found.get("via", {}).get("host"):
                    route |= {"Gateway": gateway, "GatewayOnLink": True}
                if "metric" in found:
                    route["Metric"] = found["metric"]
                if "prefsrc" in found:
                    route["PreferredSource"] = found["prefsrc"]
                if mtu := found.get("metrics", [RouteMetrics()])[0].get("mtu"):
                    route["MTUBytes"] = str(mtu)
                routes.append(route)
        return routes


def _kind(link: IpLink) -> str | None:
    return link.get("linkinfo", {}).get("info_kind")


def _filters_vlans(bridge: IpLink) -> bool:
    return bool(bridge["linkinfo"].get("info_data", {}).get("vlan_filtering"))


def _address(found: IpAddress) -> NetworkdAddress:
    address: NetworkdAddress = {"Address": f"{found['local']}/{found['prefixlen']}"}
    if "address" in found:
        address["Peer"] = f"{found['address']}/{found['prefixlen']}"
    return address
