"""Gives the rig's hosts and runners what the modules give them on NixOS."""

import firewall
import tunnels

tunnels.prepare(machines)
tunnels.attach_declared(machines, "web")
firewall.enable(machines)
