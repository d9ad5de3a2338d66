# Per-VM options for what Blixard adds to a NixOS guest: its root volume and the guest module.
{ config, lib, ... }:
let
  inherit (lib) mkOption types;
  guest = config.evaluated.config;
  fromGuest = config.config != null;
  derived =
    default: description:
    mkOption {
      inherit default description;
      type = types.bool;
      internal = true;
      readOnly = true;
    };
in
{
  options = {
    stateless = mkOption {
      type = types.nullOr types.bool;
      default = null;
      example = true;
      description = ''
        Whether the guest in {option}`config` starts fresh every time. If true, its root file system is in memory, and only
        its declared volumes, shares and saved files last. If false, each replica keeps its root file system on a volume. If
        null, a VM with one replica has that volume, and a VM with several does not. A guest that declares its own root file
        system, or uses impermanence, never gets one. Unless this is true, the build fails if a known data directory or SSH
        host key would be in memory.
      '';
    };
    rootMiB = mkOption {
      type = types.ints.between 64 16000000;
      default = 4096;
      example = 20480;
      description = ''
        Size of the root volume in MiB. The image is sparse, but its host reserves the whole size. The volume and its file
        system grow at the next start, and never shrink.
      '';
    };
    guestModule = mkOption {
      type = types.bool;
      default = true;
      description = ''
        Whether the guest in {option}`config` gets the guest module: an SSH server for {command}`blixard ssh`, and the default
        {option}`ready` check. Only the VM's host can reach that server, unless the guest sets `services.openssh.enable` or
        imports the flake's `nixosModules.guest`.
      '';
    };

    wantsRootVolume = derived (
      if config.stateless == null then config.replicas == 1 else !config.stateless
    ) "Whether the guest gets a root volume, unless it declares its own root.";
    hasRootVolume = derived (
      fromGuest && guest.blixard.rootVolumes != [ ]
    ) "Whether the guest's root file system is on Blixard's volume.";
    hasPrivateLogin = derived (
      fromGuest && guest.microvm.binScripts ? blixard-login-port
    ) "Whether the guest's SSH server listens on the port that only its host can reach.";
  };
}
