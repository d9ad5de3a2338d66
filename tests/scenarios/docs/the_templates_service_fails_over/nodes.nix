# The agents and the VM of the template in hosts/.
{ cluster }:
let
  site.hosts = {
    alpha.address = "192.168.1.1";
    beta.address = "192.168.1.2";
    gamma.address = "192.168.1.3";
  };
  example = (import ../../../../hosts/web.nix { blixard = { }; }).services.blixard;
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
    inherit (example.vms.web) replicas;
    addresses = [ example.vms.web.network ];
    service = example.vms.web.service // {
      inherit (example.vms.web) network;
    };
    ready = "http://:80/";
  };
}
