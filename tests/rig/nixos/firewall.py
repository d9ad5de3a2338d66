"""Puts hosts behind the default-drop firewall that NixOS renders for a host of the template."""

from collections.abc import Iterable

from host import Host
from image import put
from install import RENDERED

UNIT = """[Unit]
Before=blixard.service blixard-taps.service
[Service]
Type=oneshot
RemainAfterExit=true
ExecStart=/usr/sbin/nft --file /etc/firewall.nft
"""


def enable(hosts: Iterable[Host]) -> None:
    """Call it before the hosts boot. The firewall starts with the agent, which does not run without it."""
    for host in hosts:
        units = host.root / "etc/systemd/system"
        put(host.root / "etc/firewall.nft", (RENDERED / "firewall.nft").read_text())
        put(units / "firewall.service", UNIT)
        put(units / "blixard.service.d/firewall.conf", "[Unit]\nRequires=firewall.service\n")
