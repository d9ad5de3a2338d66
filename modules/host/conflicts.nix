# Reports the addresses and ports that a VM would share with this host or with a server.
{ config, lib, ... }:
let
  inherit (lib) elem filter;
  cfg = config.services.blixard;
  inherit (cfg) settings;
  inherit (import ../lib/ranges.nix { inherit lib; }) plainAddresses;
  after = separator: text: lib.last (lib.splitString separator text);

  hostAddresses = plainAddresses (
    map (after "@") settings.cluster.servers ++ lib.remove null [ settings.node.address ]
  );
  addresses = lib.partition (claim: claim.isDeclared) (
    filter (claim: elem claim.ip hostAddresses) cfg.rendered.claims.addresses or [ ]
  );
  ofAddress = claim: ''
    services.blixard on ${config.networking.hostName}: the address ${claim.ip} of the VM ${claim.name} belongs to a host.
    Give the VM another one.
  '';

  hostPorts = [
    (lib.toInt (after ":" settings.node.listen))
    settings.relay.port
  ]
  ++ lib.optionals (config.services.openssh.enable or false) config.services.openssh.ports;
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
