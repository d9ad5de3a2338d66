# Configuration of a host that is a NixOS VM: an address on a bridge that the guests' taps join.
{ config, pkgs, ... }:
let
  inherit (config.networking) primaryIPAddress;
  # For two guests and the host's reserve.
  memoryMiB = 3072;
  # For a root volume of the default size that grows, a copy that is set aside, and a backup.
  diskMiB = 16384;
in
{
  virtualisation = {
    cores = 2;
    memorySize = memoryMiB;
    diskSize = diskMiB + 4096;
    # A scenario adds a path to it.
    writableStore = true;
  };
  # Scenarios run nix-store.
  nix.enable = true;
  networking = {
    useDHCP = false;
    bridges.br0.interfaces = [ "eth1" ];
    interfaces.eth1 = {
      ipv4.addresses = pkgs.lib.mkForce [ ];
      ipv6.addresses = pkgs.lib.mkForce [ ];
    };
    interfaces.br0.ipv4.addresses = [
      {
        address = primaryIPAddress;
        prefixLength = 24;
      }
    ];
  };
  services.blixard.openFirewall = true;
  # Half of it is for a guest that restarts elsewhere, which can take five minutes.
  services.blixard.drainSeconds = 800;
  services.blixard.settings.resources = {
    memory_mib = memoryMiB;
    disk_mib = diskMiB;
  };
  environment.etc."saved-files.sh".source = ../../modules/guest/saved-files.sh;
  environment.systemPackages = [
    pkgs.curl
    pkgs.jq
  ];
}
