# Configuration shared by all hosts: an address on the bridge that the VMs also use, SSH access, and the Blixard agent.
{ site, name }:
{ lib, ... }:
let
  inherit (site.hosts.${name}) address interface;
in
{
  # A per-host module can override these two options (see site.nix).
  boot.loader.systemd-boot.enable = lib.mkDefault true;
  # The NixOS release that the host was installed with. Do not change it when you upgrade.
  system.stateVersion = lib.mkDefault "26.05";

  networking = {
    hostName = name;
    # networkd keeps the bridge during a switch. Scripted networking may recreate it, which detaches the VMs.
    useNetworkd = true;
    useDHCP = false;
    bridges.br0.interfaces = [ interface ];
    interfaces.br0.ipv4.addresses = [
      {
        inherit address;
        inherit (site) prefixLength;
      }
    ];
    defaultGateway = {
      address = site.gateway;
      interface = "br0";
    };
    nameservers = [ site.nameserver ];
  };

  services.openssh.enable = true;
  users.users.root.openssh.authorizedKeys.keys = [ site.sshKey ];

  services.blixard = {
    enable = true;
    openFirewall = true;
    # Must be identical on every host. Keep it out of this directory: a flake is copied to the world-readable Nix store.
    clusterSecretFile = "/var/lib/secrets/blixard";
    settings = {
      cluster.servers = lib.mapAttrsToList (name: host: "${name}@${host.address}:7420") site.hosts;
      vms.bridge = "br0";
    };
  };
}
