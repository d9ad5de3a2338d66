# Imported by every guest: configures the cluster-assigned addresses, which arrive on the credentials disk.
{ config, lib, ... }:
let
  cfg = config.blixard.networks;

  ofLan =
    network:
    map (gateway: "Gateway=${gateway}") network.gateway
    ++ map (dns: "DNS=${dns}") network.dns
    ++ [ "MulticastDNS=resolve" ];
  ofPrivate =
    k: network:
    map (dns: "DNS=${dns}") network.dns
    ++ [
      "Domains=${network.private.domain}"
      "LinkLocalAddressing=no"
      "IPv6AcceptRA=no"
      "[Link]"
      "MTUBytes=${toString network.private.mtu}"
    ]
    ++ lib.concatMap (gateway: [
      "[Route]"
      "Gateway=${gateway}"
      "Metric=${toString (network.private.metric + k)}"
    ]) network.gateway;
  isLan = network: network.private == null;
in
{
  options.blixard.networks = lib.mkOption {
    type = lib.types.listOf lib.types.raw;
    default = [ ];
    internal = true;
    description = "The networks of the interfaces that get an address, as declared in services.blixard.networks.";
  };

  # mDNS responses come from other addresses than the query's, so connection tracking does not admit them.
  config.networking.firewall.allowedUDPPorts = lib.optional (lib.any isLan cfg) 5353;
  # The credentials service prepends the address to these settings.
  config.environment.etc = lib.listToAttrs (
    lib.imap0 (
      k: network:
      lib.nameValuePair "blixard/network-${toString k}" {
        text = lib.concatLines (if isLan network then ofLan network else ofPrivate k network);
      }
    ) cfg
  );
}
