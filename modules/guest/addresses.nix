# For every guest: the addresses that the cluster gives to it, which come with the credentials.
{ config, lib, ... }:
let
  cfg = config.blixard.networks;
in
{
  options.blixard.networks = lib.mkOption {
    type = lib.types.listOf lib.types.raw;
    default = [ ];
    internal = true;
    description = "The networks of the interfaces that get an address, as services.blixard.networks has them.";
  };

  # Answers come from others' port.
  config.networking.firewall.allowedUDPPorts = lib.optional (cfg != [ ]) 5353;
  # The service for credentials puts the address before them.
  config.environment.etc = lib.listToAttrs (
    lib.imap0 (
      k: network:
      lib.nameValuePair "blixard/network-${toString k}" {
        text = lib.concatLines (
          map (gateway: "Gateway=${gateway}") network.gateway
          ++ map (dns: "DNS=${dns}") network.dns
          ++ [ "MulticastDNS=resolve" ]
        );
      }
    ) cfg
  );
}
