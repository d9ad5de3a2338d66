# Keeps /boot and the Nix store from filling up. The newest systems remain, and so does the one that last booted.
{ config, lib, ... }:
let
  kept = 5;
  inherit (config.boot.loader) grub systemd-boot;
  limit = (if systemd-boot.enable then systemd-boot else grub).configurationLimit;
  profiles = "/nix/var/nix/profiles";
in
{
  boot.loader.grub.configurationLimit = lib.mkDefault kept;
  boot.loader.systemd-boot.configurationLimit = lib.mkDefault kept;

  # Both boot loaders list each profile in this directory, and apply their limit to each one separately.
  systemd.services.keep-booted-system = {
    description = "Keep the booted system in the boot menu and the Nix store";
    wantedBy = [ "multi-user.target" ];
    path = [ config.nix.package ];
    serviceConfig = {
      Type = "oneshot";
      RemainAfterExit = true;
    };
    script = ''
      mkdir -p ${profiles}/system-profiles
      nix-env --profile ${profiles}/system-profiles/booted --set "$(readlink -e /run/booted-system)"
      nix-env --profile ${profiles}/system-profiles/booted --delete-generations old
    '';
  };

  nix.gc = {
    automatic = lib.mkDefault true;
    dates = lib.mkDefault "weekly";
    # Spreads the disk load, so that it does not slow down all servers at once.
    randomizedDelaySec = lib.mkDefault "6h";
  };
  systemd.services.nix-gc = {
    requires = [ "keep-booted-system.service" ];
    after = [ "keep-booted-system.service" ];
    path = [ config.nix.package ];
    # Deletes only generations that the boot menu no longer lists.
    preStart = lib.mkIf (limit != null && limit > 0) ''
      nix-env --profile ${profiles}/system --delete-generations +${toString limit}
    '';
  };
}
