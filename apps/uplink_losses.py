"""Finds what a new system lacks of the way in which the workstation reaches its host.

Only what the booted system visibly provides can be lost, so a network that is set up by other means is never refused.
"""

import contextlib
import ipaddress
import json
import re
from collections.abc import Iterator
from fnmatch import fnmatchcase

from ip_json import IpLink, IpRoute
from systems import Loss, Systems, Texts, rows

# The units that configure addresses which the system does not declare.
CLIENTS = {"dhcpcd.service": "DHCP", "NetworkManager.service": "NetworkManager", "connman.service": "ConnMan",
           "cloud-init.service": "cloud-init"}
VPN_UNIT = re.compile(r"(tailscaled|zerotierone|netbird.*|nebula@.*|tinc\..*|openvpn-.*|wg-quick-.*)\.service")
WIFI_UNIT = re.compile(r"^(wpa_supplicant.*|iwd|NetworkManager|connman)\.service$", re.MULTILINE)


def uplink_losses(systems: Systems) -> Iterator[Loss]:
    connection = systems.host["connection"].split()
    if len(connection) != 4:
        yield Loss("may lack the uplink: the host's SSH server does not set SSH_CONNECTION")
        return
    # Behind NAT, this differs from the address in site.nix.
    address = connection[2]
    links: list[IpLink] = json.loads(systems.host["links"])
    uplinks = set()
    for link in links:
        for each in link.get("addr_info", []):
            if each.get("local") == address:
                uplinks.add(link["ifname"])
                if kind_of(link) != "tun" and is_lost(systems, address, link, is_leased=each.get("dynamic", False)):
                    yield Loss(f"does not configure the address {address}")
    routes: list[IpRoute] = json.loads(systems.host["routes6" if ":" in address else "routes4"] or "[]")
    route = min(routes, key=lambda each: each.get("metric", 0), default=IpRoute())
    for link in links:
        if link["ifname"] == route.get("dev") and "gateway" in route and route.get("protocol") != "ra":
            uplinks.add(link["ifname"])
            if is_lost(systems, route["gateway"], link, is_leased=route.get("protocol") == "dhcp"):
                yield Loss(f"does not configure the gateway {route['gateway']}")
    for link in with_lower_links(uplinks, links):
        yield from link_losses(systems, link)
    yield from login_losses(systems, port=connection[3])
    yield from host_key_losses(systems)


def kind_of(link: IpLink) -> str:
    return link.get("linkinfo", {}).get("info_kind", "")


def with_lower_links(names: set[str], links: list[IpLink]) -> list[IpLink]:
    """Returns the named links, their ports and their parents, without the taps of VMs."""
    named = [link for link in links if link["ifname"] in names]
    ports = {link["ifname"] for link in links if link.get("master") in names and kind_of(link) != "tun"}
    lower = ports | {parent for link in named if (parent := link.get("link"))}
    return named if lower <= names else with_lower_links(names | lower, links)


def setting(text: str, key: str) -> list[str]:
    return " ".join(re.findall(rf"^{key} *=(.*)", text, re.MULTILINE)).split()


def section(text: str, name: str) -> str:
    return "".join(re.findall(rf"^\[{name}\]\n(.*?)(?=^\[|\Z)", text, re.MULTILINE | re.DOTALL))


def matches(network: str, link: IpLink) -> bool:
    """Evaluates the conditions of a .network file on names and MAC addresses, and assumes that the others are met."""
    mac = link.get("address", "")
    values = {"Name": [link["ifname"], *link.get("altnames", [])], "MACAddress": [mac, link.get("permaddr", "")],
              "PermanentMACAddress": [link.get("permaddr", mac)]}
    for key, own in values.items():
        if patterns := setting(section(network, "Match"), key):
            found = any(fnmatchcase(value.lower(), each.lower().lstrip("!")) for value in own if value for each in patterns)
            if found == patterns[0].startswith("!"):
                return False
    return True


def networks(system: Texts, links: list[IpLink]) -> str:
    """Returns the .network files of these links, and of the bridges, bonds and VLANs that those files put on top."""
    if "systemd-networkd.service" not in system["units"].split():
        return ""
    files = [text for text in system["networkd"].split("[File]\n") if text and "[NetDev]" not in text]
    found = "".join(text for text in files if any(matches(text, link) for link in links))
    upper = set(setting(found, "(?:Bridge|Bond|VLAN|MACVLAN)")) - {link["ifname"] for link in links}
    return networks(system, links + [{"ifname": name} for name in upper]) if upper else found


def scripts(system: Texts, links: list[IpLink]) -> str:
    """Returns the network scripts, if they give one of these links an address, a master or an upper link."""
    commands = re.findall(r".*\b(?:ip (?:-\S+ )*a\w*|master|add link) .*", system["network-scripts"])
    names = {name for link in links for name in [link["ifname"], *link.get("altnames", [])]}
    return system["network-scripts"] if names & set(re.findall(r"[\w.-]+", " ".join(commands))) else ""


def is_static(system: Texts, address: str, links: list[IpLink]) -> bool:
    declared = " ".join(setting(networks(system, links), "(?:Address|Gateway)"))
    for word in re.findall(r"[\w:.]+", f"{declared} {scripts(system, links)}"):
        with contextlib.suppress(ValueError):
            if ipaddress.ip_address(word) == ipaddress.ip_address(address):
                return True
    return False


def clients(system: Texts, links: list[IpLink]) -> set[str]:
    found = {CLIENTS[unit] for unit in system["units"].split() if unit in CLIENTS}
    has_dhcp = set(setting(networks(system, links), "DHCP")) - {"no", "false"}
    return found | {"DHCP"} if has_dhcp else found


def is_lost(systems: Systems, address: str, link: IpLink, *, is_leased: bool) -> bool:
    links = with_lower_links({link["ifname"]}, json.loads(systems.host["links"]))
    # A switch can leave the ports of a bond or a bridge in place, so only the next boot would show that it has none.
    cards = [each for each in links if not kind_of(each)]
    return any(is_lost_on(systems, address, start, is_leased=is_leased) for start in (links, cards) if start)


def is_lost_on(systems: Systems, address: str, links: list[IpLink], *, is_leased: bool) -> bool:
    if is_static(systems.new, address, links):
        return False
    if is_static(systems.booted, address, links):
        return True
    old = clients(systems.booted, links)
    new = clients(systems.new, links)
    return bool(old) and not (new if is_leased else old <= new)


def creates(system: Texts, link: IpLink) -> bool:
    """Returns whether the system creates a link of this kind, under any name."""
    kind = kind_of(link)
    number = str(link["linkinfo"].get("info_data", {}).get("id")) if kind == "vlan" else None
    command = f'type vlan id "?{number}\\b' if number else f"type {kind}"
    return bool(re.search(command, system["network-scripts"])) or any(
        setting(section(text, "NetDev"), "Kind") == [kind] and (not number or setting(text, "Id") == [number])
        for text in system["networkd"].split("[File]\n"))


def mentions(system: Texts, word: str) -> bool:
    return word in re.findall(r"[\w.-]+", f"{system['networkd']} {system['network-scripts']}")


def link_losses(systems: Systems, link: IpLink) -> Iterator[Loss]:
    name = link["ifname"]
    kind = kind_of(link)
    dropped = set(systems.booted["units"].split()) - set(systems.new["units"].split())
    is_missing = kind in ("bond", "vlan", "macvlan", "wireguard") and not creates(systems.new, link)
    if is_missing and (creates(systems.booted, link) or "NetworkManager.service" in dropped):
        yield Loss(f"does not create the {kind} link {name}")
    elif kind == "bond":
        mode = link["linkinfo"].get("info_data", {}).get("mode", "")
        if mentions(systems.booted, mode) and not mentions(systems.new, mode):
            yield Loss(f"does not give {name} the mode {mode}")
    unnamed = set(systems.booted["link-names"].split()) - set(systems.new["link-names"].split())
    if name in unnamed and mentions(systems.new, name):
        yield Loss(f"configures {name}, but gives no card that name")
    if kind in ("tun", "wireguard"):
        for unit in sorted(filter(VPN_UNIT.fullmatch, dropped)):
            yield Loss(f"lacks {unit}, although the host is reached through {name}")
    loses_wifi = WIFI_UNIT.search(systems.booted["units"]) and not WIFI_UNIT.search(systems.new["units"])
    if loses_wifi and name in systems.host["wireless"].split():
        yield Loss(f"does not connect {name} to Wi-Fi")


def is_allowed(config: str, kind: str, names: list[str]) -> bool:
    """Evaluates sshd's lists of "Users" or "Groups", and assumes that they admit the workstation's address."""
    allowed = " ".join(re.findall(rf"(?im)^\s*Allow{kind} +(.*)", config)).split() or ["*"]
    denied = " ".join(re.findall(rf"(?im)^\s*Deny{kind} +(.*)", config)).split()
    return (any(fnmatchcase(name, each.partition("@")[0]) for name in names for each in allowed)
            and not any(fnmatchcase(name, each) for name in names for each in denied))


def admits(system: Texts, port: str, user: str, groups: list[str]) -> bool:
    general = re.split(r"(?im)^\s*Match ", system["sshd"])[0]
    ports = re.findall(r"(?im)^\s*(?:Port +|ListenAddress +\S+:)(\d+)$", general) or ["22"]
    permissions = set(re.findall(r"(?im)^\s*PermitRootLogin +(\S+)", system["sshd"]))
    if user == "root" and permissions and permissions <= {"no", "forced-commands-only"}:
        return False
    is_listening = bool({"sshd.service", "sshd.socket"} & set(system["units"].split())) and port in ports
    return is_listening and is_allowed(general, "Users", [user]) and is_allowed(general, "Groups", groups)


def has_sudo(system: Texts, user: str, groups: list[str]) -> bool:
    """Returns whether the last rule for all commands that names the user needs no password."""
    names = {"ALL", user, *(f"%{group}" for group in groups)}
    rules = [row for row in rows(system["sudoers"]) if row[0] in names and row[-1].endswith("ALL")]
    return bool(rules) and "NOPASSWD" in " ".join(rules[-1])


def keys(texts: Texts) -> set[str]:
    return set(re.findall(r"\bAAAA\S+", texts["keys"]))


def login_losses(systems: Systems, port: str) -> Iterator[Loss]:
    groups = systems.host["groups"].split()
    user = systems.host["login"].strip() or "root"
    if admits(systems.booted, port, user, groups) and not admits(systems.new, port, user, groups):
        yield Loss(f"does not admit {user} over SSH on port {port}")
    if user != "root" and has_sudo(systems.booted, user, groups) and not has_sudo(systems.new, user, groups):
        yield Loss(f"does not let {user} use sudo without a password")
    old = keys(systems.booted)
    if lost := old - keys(systems.new) - keys(systems.host):
        yield Loss(f"lacks {len(lost)} of {user}'s {len(old)} SSH keys", is_critical=lost == old, needs_login=True)


def host_keys(system: Texts) -> dict[str, str]:
    """Returns the path of each SSH host key by its checksum, so that a copy at another path is the same key."""
    return dict(line.split(" ", 1) for line in system["host-keys"].splitlines())


def host_key_losses(systems: Systems) -> Iterator[Loss]:
    old = host_keys(systems.booted)
    new = host_keys(systems.new)
    lost = [path for checksum, path in old.items() if checksum not in new]
    if not lost:
        return
    # Clients refuse another key. They accept a host that has only dropped one, if they know a key that remains.
    if new.keys() - old.keys():
        yield Loss(f"has another SSH host key than {', '.join(lost)} (services.openssh.hostKeys)")
    else:
        yield Loss(f"lacks the SSH host key {', '.join(lost)}", is_critical=not new, needs_login=True)
