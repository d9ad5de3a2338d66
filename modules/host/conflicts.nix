# Reports the addresses and ports that a VM would share with this host or with a server.
{ config, lib, ... }:
let
  inherit (lib) elem filter;
  cfg = config.services.blixard;
  inherit (cfg) settings;
  inherit (import ../lib/ranges.nix { inherit lib; }) plainAddresses;

  # Not the gateways, because a VM may be the router.
  hostAddresses = plainAddresses (
    map (server: lib.last (lib.splitString "@" server)) settings.cluster.servers
    ++ lib.remove null [ settings.node.address ]
  );
  addresses = lib.partition (claim: claim.isDeclared) (
    filter (claim: elem claim.ip hostAddresses) cfg.rendered.claims.addresses or [ ]
  );
  ofAddress = claim: ''
    services.blixard on ${config.networking.hostName}: the address ${claim.ip} of the VM ${claim.name} belongs to a host.
    Give the VM another one.
  '';

  hostPorts = lib.concatLists (lib.attrValues (import ../lib/host-ports.nix { inherit lib; } config));
  ports = filter (
    claim:
    claim.protocol == "tcp"
    && elem claim.port hostPorts
    && elem claim.address [
      ""
      "0.0.0.0"
    ]
    && elem claim.host [
      null
      settings.node.name
    ]
  ) cfg.rendered.claims.forwardedPorts or [ ];
  ofPort = claim: ''
    services.blixard on ${config.networking.hostName}: the VM ${claim.name} forwards port ${toString claim.port}, on which the agent, the relay or OpenSSH listens.
    Change host.port in its microvm.forwardPorts.
  '';
in
{
  config = lib.mkIf cfg.enable {
    assertions = map (claim: {
      assertion = false;
      message = ofAddress claim;
    }) addresses.right;
    warnings = map ofAddress (filter (claim: claim.lans != [ ]) addresses.wrong) ++ map ofPort ports;
  };
}
