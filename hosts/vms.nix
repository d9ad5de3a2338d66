# The VMs that the cluster runs.
{ site, blixard }:
let
  # The network of one instance. Replicas share one configuration, so each network is matched by host name.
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
  # VMs migrate live between hosts with the same CPU model. If yours differ, set services.blixard.cpuModel to a level
  # that all of them support, such as "x86-64-v3".

  services.blixard.vms.web = {
    replicas = 2;
    config = {
      # Enables `blixard ssh` and the default readiness check.
      imports = [ blixard.nixosModules.guest ];
      system.stateVersion = "26.05";
      microvm = {
        hypervisor = "qemu";
        mem = 512;
        # Lets `blixard ssh` reach the guest without a network. The second replica gets 101, so use 110 for the next VM.
        vsock.cid = 100;
        interfaces = [
          {
            type = "tap";
            id = "vm-web";
            # The second replica gets …:11, so use …:20 for the next VM.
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
