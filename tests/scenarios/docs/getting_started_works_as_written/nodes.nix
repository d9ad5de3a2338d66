# The agents and the VM of the template in hosts/, filled in as docs/tutorials/getting-started.md does it.
{ cluster }:
let
  site = import ./site.nix;
  example = import ../../../lib/template.nix;
  host =
    { lib, ... }:
    {
      imports = [ (import ../../../../hosts/agent.nix { inherit site; }) ];
      services.blixard = {
        inherit (example) networks;
        settings.vms.bridge = lib.mkForce null;
      };
    };
in
cluster {
  hosts = builtins.mapAttrs (_: _: host) site.hosts;
  # The rig's runners are prebuilt, so the scenario attaches them to the network.
  vms.web = {
    inherit (example.web) replicas;
    addresses = [ example.web.network ];
    service = example.web.service // {
      inherit (example.web) network;
    };
    ready = "http://:80/";
  };
}
