# Puts a guest's root file system on a volume, unless the guest declares its own. What a root in memory resets stays declarative.
#
# The volume is not defined in microvm.volumes: microvm.nix derives fileSystems from that list, so the list cannot depend on
# whether the guest has its own root. guests.nix appends it to the evaluated list.
{ isWanted, sizeMiB }:
{
  config,
  lib,
  options,
  pkgs,
  ...
}:
let
  inherit (import ./persistence.nix { inherit lib; } config) fileSystemOf usesSysusers usesUserborn;
  label = "blixard-root";
  device = "/dev/disk/by-label/${label}";

  # The impermanence and preservation modules expect a root that every boot erases.
  erasesRoot = config.environment.persistence or { } != { } || config.preservation.enable or false;
  isUsed =
    isWanted
    && config.fileSystems."/".device == device
    && !lib.any (volume: volume.mountPoint == "/") config.microvm.volumes;
  isOnRoot = path: (fileSystemOf path).mountPoint == "/";

  passwordFile = "${
    if usesUserborn then config.services.userborn.passwordFilesLocation else "/etc"
  }/passwd";
  resetsAccounts =
    isOnRoot passwordFile && !config.users.mutableUsers && !usesUserborn && !usesSysusers;
  # Nix's database and a store overlay must not outlive the store disk that they refer to.
  nixDirectories = [ "/nix/var" ] ++ lib.remove null [ config.microvm.writableStoreOverlay ];
  inMemory = path: {
    what = "tmpfs";
    where = "/sysroot${path}";
    type = "tmpfs";
    options = "mode=0755";
    requiredBy = [ "initrd-fs.target" ];
    before = [ "initrd-fs.target" ];
    unitConfig.DefaultDependencies = false;
  };
in
{
  options.blixard.rootVolumes = lib.mkOption {
    inherit (options.microvm.volumes) type;
    default = [ ];
    internal = true;
  };

  config = lib.mkMerge [
    {
      # This overrides microvm.nix's tmpfs, and yields to any definition without lib.mkDefault.
      fileSystems."/" = lib.mkIf (isWanted && !erasesRoot) (
        lib.mkOverride 999 {
          inherit device;
          fsType = "ext4";
          autoResize = true;
        }
      );
    }
    (lib.mkIf isUsed {
      blixard.rootVolumes = lib.singleton {
        inherit label;
        image = "${label}.img";
        mountPoint = "/";
        fsType = "ext4";
        size = sizeMiB;
      };
      # Otherwise a changed password would apply only to a new user.
      users.mutableUsers = lib.mkIf (isOnRoot passwordFile) (lib.mkOverride 1400 false);
      users.allowNoPasswordLogin = lib.mkOverride 1400 true;
      boot.tmp.cleanOnBoot = lib.mkIf (isOnRoot "/tmp") (lib.mkOverride 1400 true);
      boot.initrd.systemd.mounts = map inMemory (lib.filter isOnRoot nixDirectories);
      # NixOS never changes the id of an account in these files. user-ids.nix, which runs next, keeps the allocated ids.
      system.activationScripts."00-blixard-accounts" = lib.mkIf resetsAccounts ''
        [ -e /run/booted-system ] || rm -f /etc/group /etc/passwd /etc/shadow
      '';
      # After a power cut, an empty file in /var/lib/nixos would keep activation from creating users.
      system.activationScripts.blixard-sync = lib.stringAfter [ "users" ] "${pkgs.coreutils}/bin/sync";
    })
  ];
}
