"""Gives the rig's hosts and runners what the modules give them on NixOS."""

import tunnels
from nixos import firewall

tunnels.prepare(machines)
tunnels.attach_declared(machines, "web")
firewall.enable(machines)
