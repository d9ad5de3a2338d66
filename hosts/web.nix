# An example: a web server on a private network, which every host publishes. Delete this file to remove it.
{ blixard, ... }:
{
  services.blixard.networks.backend.private.subnet = "10.80.0.0/24";

  services.blixard.vms.web = {
    replicas = 2;
    network = "backend";
    service.publish = [ { port = 80; } ];
    config = {
      # Enables `blixard ssh` and the default readiness check.
      imports = [ blixard.nixosModules.guest ];
      system.stateVersion = "26.11";
      # With its host's Nix store, a change copies only what has changed, instead of a new image of about 200 MB to each host.
      # But the guest can then read that whole store, with the configuration of the host and of every other VM.
      # microvm.shares = [ { source = "/nix/store"; mountPoint = "/nix/.ro-store"; tag = "store"; proto = "virtiofs"; } ];
      networking.firewall.allowedTCPPorts = [ 80 ];
      services.caddy = {
        enable = true;
        virtualHosts.":80".extraConfig = ''respond "hello from {system.hostname}"'';
      };
    };
  };
}
