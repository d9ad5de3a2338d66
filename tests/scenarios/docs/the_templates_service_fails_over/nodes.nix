# The agents and the VM of the template in hosts/.
{ cluster }:
let
  site.hosts = {
    alpha.address = "192.168.1.1";
    beta.address = "192.168.1.2";
    gamma.address = "192.168.1.3";
  };
  example = import ../../../lib/template.nix;
  host =
    { lib, ... }:
    {
      imports = [ (import ../../../../hosts/agent.nix { inherit site; }) ];
      # As on a surveyed host.
      networking.useNetworkd = true;
      services.blixard = {
        clusterSecretFile = lib.mkForce "/etc/blixard/cluster-secret";
        settings.vms.bridge = lib.mkForce null;
      };
    };
in
cluster {
  inherit (example) networks;
  hosts = builtins.mapAttrs (_: _: host) site.hosts;
  settings.lease = "fast";
  vms.web = {
    fromTemplate = true;
    inherit (example.web) replicas;
    addresses = [ example.web.network ];
    service = example.web.service // {
      inherit (example.web) network;
    };
    ready = "http://:80/";
  };
}
