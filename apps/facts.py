"""Turns the output of survey.sh into the facts from which hosts/machine.nix configures a host."""

import ipaddress
import json
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Table = dict[str, Any]
# The uids of NixOS's normal users.
NORMAL_UIDS = range(1000, 30000)
BLIXARD_INTERFACES = ("blixard", "bx-")
FLOATING_LABEL = "blixard-float"


def parse_sections(output: str) -> dict[str, str]:
    parts = re.split(r"^@@ (\S+)$", output, flags=re.MULTILINE)[1:]
    return {name: text.strip() for name, text in zip(parts[::2], parts[1::2], strict=True)}


def is_of_another_machine(path: Path, address: str, interfaces: str) -> bool:
    """Compares the main link in a file of facts with a host's address, and with any listing of its interfaces."""
    try:
        return any(
            link["permanentMac"].lower() not in interfaces
            or address not in [one["Address"].partition("/")[0] for one in link["addresses"]]
            for link in json.loads(path.read_text())["links"] or [] if link["isMain"])
    except (OSError, ValueError, KeyError, TypeError):
        # The build names what is wrong with the file.
        return False


@dataclass
class Survey:
    """`notes` collects what the facts do not keep, or only assume."""

    sections: dict[str, str]
    address: str
    notes: list[str] = field(default_factory=list)

    def facts(self) -> Table:
        """`links` and `bootLoader` are null if the host needs a module of its own for them."""
        self._note_users()
        return {
            "bootLoader": self._boot_loader(),
            "capacity": {
                "cpus": int(self.sections["cpus"]),
                "diskMiB": int(self.sections["disk-mib"]),
                "memoryMiB": int(self.sections["memory-kib"]) // 1024,
            },
            "hostId": self.sections["host-id"] or None,
            "links": self._links(),
            "nameservers": self._nameservers(),
            "sshPort": int(self.sections["ssh-port"]),
            "stateVersion": self._state_version(),
        }

    def _note_users(self) -> None:
        uids = dict(line.split(":") for line in self.sections["passwd"].splitlines())
        if users := [user for user in self.sections["users"].split() if int(uids.get(user, 0)) in NORMAL_UIDS]:
            self.notes.append(f"the deployment removes these users, unless host.nix declares them: {', '.join(users)}")

    def _boot_loader(self) -> Table | None:
        installer = self.sections["boot-installer"]
        state = self.sections["grub-state"].splitlines()
        if installer == "install-systemd-boot" and self.sections["esp"]:
            return {"systemd-boot": {"enable": True}, "efi": {"efiSysMountPoint": self.sections["esp"]}}
        if installer == "install-grub" and len(state) >= 5:
            efi_target, devices, esp = state[2:5]
            has_efi = efi_target in ("only", "both")
            grub = {"enable": True, "devices": (devices or "nodev").split(","), "efiSupport": has_efi,
                    "efiInstallAsRemovable": has_efi and not self.sections["grub-entries"]}
            return {"grub": grub, "efi": {"efiSysMountPoint": esp or "/boot"}}
        self.notes.append("its boot loader is neither systemd-boot nor GRUB; configure it in a module of the host")
        return None

    def _state_version(self) -> str:
        versions: set[str] = set(re.findall(r'stateVersion *=[^"]*"(\d\d[.]\d\d)"', self.sections["state-versions"]))
        if len(versions) == 1:
            return versions.pop()
        release = self.sections["release"]
        self.notes.append(f"/etc/nixos does not show its stateVersion; correct {release} if it was installed earlier")
        return release

    def _nameservers(self) -> list[str]:
        listed = re.findall(r"^nameserver\s+([0-9a-fA-F.:]+)\s*$", self.sections["resolvers"], re.MULTILINE)
        servers = [server for server in dict.fromkeys(listed) if not ipaddress.ip_address(server).is_loopback]
        if not servers:
            self.notes.append("it has no DNS server but itself; set networking.nameservers in host.nix")
        return servers

    def _links(self) -> list[Table] | None:
        if not self._has_plain_routing():
            return None
        links: list[Table] = json.loads(self.sections["links"])
        kept = []
        for link in links:
            addresses = [one for one in link["addr_info"] if self._is_kept(one)]
            name = link["ifname"]
            if not addresses or name.startswith(BLIXARD_INTERFACES):
                continue
            routes = self._routes(name)
            is_main = any(one["local"] == self.address for one in addresses)
            ports = [other for other in links if other.get("master") == name and _kind(other) != "tun"]
            is_bridge = _kind(link) == "bridge" and len(ports) == 1
            card = ports[0] if is_bridge else link
            if not self._is_wired(card, is_main):
                if is_main or any(route["Destination"].endswith("/0") for route in routes):
                    self.notes.append(f"{name} is no plain wired interface; configure the network in a module of the host")
                    return None
                self.notes.append(f"the deployment does not keep the interface {name}")
                continue
            for leased in (one["local"] for one in addresses if one.get("dynamic")):
                self.notes.append(f"its dynamic address {leased} becomes static; reserve it in the DHCP server")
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
        if not any(link["isMain"] for link in kept):
            self.notes.append(f"no interface has {self.address}; check that the other hosts reach it at that address")
        return kept

    def _has_plain_routing(self) -> bool:
        routes = [route for section in ("routes4", "routes6") for route in json.loads(self.sections[section] or "[]")]
        for route in routes:
            if "nexthops" in route and route.get("protocol") != "ra":
                self.notes.append(f"its route to {route['dst']} has several paths; configure the network in a module")
                return False
            if "type" in route:
                self.notes.append(f"the deployment does not keep the {route['type']} route to {route['dst']}")
        for rule in self.sections["rules"].splitlines():
            self.notes.append(f"the deployment does not keep the routing rule {' '.join(rule.split())}")
        return True

    def _is_kept(self, address: Table) -> bool:
        if address.get("label") == FLOATING_LABEL:
            return False
        # Router advertisements provide the dynamic IPv6 addresses again.
        is_advertised = address["family"] == "inet6" and address.get("dynamic", False)
        return bool(address["local"] == self.address or (address["scope"] == "global" and not is_advertised))

    def _is_wired(self, link: Table, is_main: bool) -> bool:
        # A host in a container has a veth. Any other veth belongs to a container on the host.
        is_card = _kind(link) is None or (_kind(link) == "veth" and is_main)
        return is_card and link["link_type"] == "ether" and link["ifname"] not in self.sections["wireless"].split()

    def _routes(self, interface: str) -> list[Table]:
        """Returns the routes that neither an address nor a router advertisement brings back, in networkd's terms."""
        routes = []
        for section, everywhere in (("routes4", "0.0.0.0/0"), ("routes6", "::/0")):
            for found in json.loads(self.sections[section] or "[]"):
                if found.get("dev") != interface or found.get("protocol") in ("kernel", "ra"):
                    continue
                route: Table = {"Destination": everywhere if found["dst"] == "default" else found["dst"]}
                if gateway := found.get("gateway") or found.get("via", {}).get("host"):
                    route |= {"Gateway": gateway, "GatewayOnLink": True}
                if "metric" in found:
                    route["Metric"] = found["metric"]
                if "prefsrc" in found:
                    route["PreferredSource"] = found["prefsrc"]
                if mtu := found.get("metrics", [{}])[0].get("mtu"):
                    route["MTUBytes"] = str(mtu)
                routes.append(route)
        return routes


def _kind(link: Table) -> str | None:
    kind: str | None = link.get("linkinfo", {}).get("info_kind")
    return kind


def _address(found: Table) -> Table:
    peer = {"Peer": f"{found['address']}/{found['prefixlen']}"} if "address" in found else {}
    return {"Address": f"{found['local']}/{found['prefixlen']}"} | peer
