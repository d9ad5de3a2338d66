# The addresses that a NixOS configuration names for the cluster's hosts and its gateways, some with a port or a prefix length.
{ lib }:
config:
let
  inherit (config) networking;
  inherit (config.services.blixard) settings;
in
map (server: lib.last (lib.splitString "@" server)) settings.cluster.servers
++ lib.remove null [
  settings.node.address
  (networking.defaultGateway.address or null)
]
++ lib.concatMap (
  interface: map (own: "${own.address}/${toString own.prefixLength}") interface.ipv4.addresses
) (lib.attrValues networking.interfaces)
++ lib.concatMap (
  network:
  network.address
  ++ network.gateway
  ++ lib.flatten (lib.catAttrs "Address" network.addresses ++ lib.catAttrs "Gateway" network.routes)
) (lib.attrValues config.systemd.network.networks)
