"""The guests are not the subject, so the rig uses stand-ins. As on NixOS, the stop of a unit removes a host's address."""

from guests.responders import replace_guests
from image import put

# From the second boot, its start never ends, like that of a WireGuard peer without DNS. The agent must not wait for it.
PROVIDER = """[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c '/bin/mkdir /var/lib/booted-before || exec /bin/sleep infinity'
ExecStopPost=/bin/ip address flush dev br0
"""

replace_guests(machines)
for host in machines:
    installed = host.root / "etc/systemd/system"
    put(installed / "dhcpcd.service", PROVIDER)
    (installed / "multi-user.target.wants/dhcpcd.service").symlink_to("../dhcpcd.service")
