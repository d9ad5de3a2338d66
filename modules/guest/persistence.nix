# What a guest keeps across starts. Without a root volume, its root file system is a tmpfs.
{ lib }:
guest:
let
  inherit (lib) elem filter;
  inherit (import ../lib/host-paths.nix { inherit lib; }) isInStore isWithin;

  # The innermost file system that contains a path.
  fileSystemOf =
    path:
    lib.last (
      lib.sortOn (fs: lib.stringLength fs.mountPoint) (
        filter (fs: isWithin fs.mountPoint path) (lib.attrValues guest.fileSystems)
      )
    );
  scratch = filter (volume: elem volume.image guest.blixard.scratchVolumes) guest.microvm.volumes;
  isPersistent =
    fs: fs.fsType != "tmpfs" && !lib.any (volume: volume.mountPoint == fs.mountPoint) scratch;
  # The impermanence and preservation modules mount without `fileSystems`.
  isMountedByUnit =
    path:
    lib.any (mount: isWithin mount.where path) (
      guest.systemd.mounts ++ guest.boot.initrd.systemd.mounts
    );

  # NixOS creates these for itself, and they own no data.
  isStateless =
    name:
    lib.hasPrefix "systemd-" name
    || elem name [
      "dhcpcd"
      "nscd"
      "polkituser"
      "resolvconf"
      "sshd"
    ];
  allocated =
    kind: id:
    map (name: "users.${kind}.${lib.strings.escapeNixIdentifier name}.${id}") (
      lib.attrNames (
        lib.filterAttrs (
          name: account: account.enable or true && account.${id} == null && !isStateless name
        ) guest.users.${kind}
      )
    );
in
{
  inherit fileSystemOf isMountedByUnit isPersistent;
  persists = path: isPersistent (fileSystemOf path) || isMountedByUnit path;
  # Whether a file exists at boot, without a volume.
  isProvided =
    path:
    lib.any (name: path == "/run/credstore/${name}") (lib.attrNames guest.blixard.credentials)
    || lib.any (saved: isWithin (lib.removeSuffix "/" saved) path) guest.blixard.savedFiles
    || isInStore path
    || isWithin "/run/credentials" path
    || guest.environment.etc ? ${lib.removePrefix "/etc/" path}
    || isMountedByUnit path;
  # The options of the ids that the guest allocates at boot, and that may own data.
  allocatedIds = allocated "users" "uid" ++ allocated "groups" "gid";
  usesUserborn = guest.services.userborn.enable;
  usesSysusers = guest.systemd.sysusers.enable;
}
