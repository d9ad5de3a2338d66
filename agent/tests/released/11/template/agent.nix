# Makes a host a member of the cluster of all hosts in site.nix.
{ site }:
{ lib, ... }:
let
  bracketed = address: if lib.hasInfix ":" address then "[${address}]" else address;
in
{
  services.blixard = {
    enable = true;
    openFirewall = true;
    # `nix run .#deploy` creates it. Keep it out of this directory: a flake is copied to the world-readable Nix store.
    clusterSecretFile = "/var/lib/secrets/blixard";
    settings.cluster.servers = lib.mapAttrsToList (
      name: host: "${name}@${bracketed host.address}:7420"
    ) site.hosts;
  };
}
