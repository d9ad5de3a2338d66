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
      system.stateVersion = "26.05";
      networking.firewall.allowedTCPPorts = [ 80 ];
      services.caddy = {
        enable = true;
        virtualHosts.":80".extraConfig = ''respond "hello from {system.hostname}"'';
      };
    };
  };
}
