"""Keeps the DNS settings of a host that still work after the deployment."""

import ipaddress
import re

from findings import Findings


def nameservers(sections: dict[str, str], removed_interfaces: set[str], findings: Findings) -> list[str]:
    interfaces = dict(re.findall(r"^(\S+) .*?\bdev (\S+)", sections["resolver-routes"], re.MULTILINE))
    kept = []
    for server in dict.fromkeys(re.findall(r"^nameserver[ \t]+([^\s#;]+)", sections["resolvers"], re.MULTILINE)):
        try:
            address = ipaddress.ip_address(server)
        except ValueError:
            continue
        # Router advertisements provide a server with a scope again.
        if address.is_loopback or "%" in server:
            continue
        interface = interfaces.get(server)
        if interface == "lo":
            findings.warn(f"the deployment does not keep the DNS server {server}, which runs on the host")
        elif interface in removed_interfaces and not address.is_global:
            findings.warn(f"the deployment does not keep the DNS server {server}, which is behind {interface}")
        else:
            kept.append(server)
    if not kept:
        findings.warn("none of its DNS servers remains; set networking.nameservers in host.nix")
    return kept


def search_domains(sections: dict[str, str]) -> list[str]:
    lines = re.findall(r"^(?:search|domain)[ \t]+([^#;\n]*)", sections["resolvers"], re.MULTILINE)
    # systemd-resolved writes "." for an empty list.
    return [domain for domain in dict.fromkeys(" ".join(lines).split()) if domain != "."]
