# Warns when the data directory is in memory, as on a host with a tmpfs root that does not persist it.
{
  config,
  lib,
  options,
  ...
}:
let
  cfg = config.services.blixard;
  directory = toString cfg.settings.node.data_dir;

  # Persistence modules declare any of these.
  mounts =
    config.systemd.mounts
    ++ map (mount: {
      inherit (mount) type;
      where = lib.removePrefix "/sysroot" mount.where;
    }) config.boot.initrd.systemd.mounts
    ++ lib.mapAttrsToList (_: fs: {
      where = fs.mountPoint;
      type = fs.fsType;
    }) config.fileSystems;
  above = lib.filter (
    mount: lib.hasPrefix "${lib.removeSuffix "/" mount.where}/" "${directory}/"
  ) mounts;
  nearest = lib.last (lib.sortOn (mount: lib.stringLength mount.where) above);
in
{
  config.warnings =
    lib.optional (cfg.enable && options ? boot && above != [ ] && nearest.type == "tmpfs")
      ''
        services.blixard on ${config.networking.hostName}: ${directory} is on a tmpfs, so a reboot loses this host's volumes and its cluster state.
        Mount a persistent file system there, or set services.blixard.settings.node.data_dir.
      '';
}
