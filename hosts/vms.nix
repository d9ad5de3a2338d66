# The VMs that the cluster runs, whichever of its hosts they are on.
{ site, blixard }:
let
  # The network of one instance: replicas have their configuration in common, but for what is matched by their names.
  network = instance: {
    matchConfig = {
      Host = instance;
      Type = "ether";
    };
    address = [ "${site.vms.${instance}}/${toString site.prefixLength}" ];
    gateway = [ site.gateway ];
    dns = [ site.nameserver ];
  };
in
{
  services.blixard.vms.web = {
    replicas = 2;
    config = {
      # Lets `blixard ssh` in, and tells when the guest is ready.
      imports = [ blixard.nixosModules.guest ];
      system.stateVersion = "26.05";
      microvm = {
        hypervisor = "qemu";
        mem = 512;
        # Lets `blixard ssh` reach the guest without a network. The second replica has 101, so the next VM's may be 110.
        vsock.cid = 100;
        interfaces = [
          {
            type = "tap";
            id = "vm-web";
            # The second replica has …:11, so the next VM's may be …:20.
            mac = "02:00:00:00:00:10";
          }
        ];
      };
      systemd.network.networks = {
        "10-web-0" = network "web-0";
        "10-web-1" = network "web-1";
      };
      networking.firewall.allowedTCPPorts = [ 80 ];
      services.caddy = {
        enable = true;
        virtualHosts.":80".extraConfig = ''respond "hello from {system.hostname}"'';
      };
    };
  };
}
