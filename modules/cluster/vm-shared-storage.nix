# Per-VM options for volumes and shares on a file system that several hosts mount.
{
  name,
  config,
  lib,
  ...
}:
let
  inherit (lib) mkOption optional types;
  inherit (config.sharedStorage) fencing mountPoint;
  isShared = mountPoint != null;
  replica = import ../guest/replica.nix { inherit lib; };
in
{
  options = {
    sharedStorage = {
      mountPoint = mkOption {
        type = types.nullOr (import ../lib/mount-point.nix { inherit lib; });
        default = null;
        example = "/mnt/vms";
        description = ''
          Mount point of a file system that several hosts share, such as NFS or CephFS. The VM's volumes are then kept
          in {file}`MOUNT/blixard/INSTANCE`, its shares may be below the mount point, and it runs on any host that lists
          the path in {option}`services.blixard.sharedStorage.mountPoints`. Blixard makes no backups or snapshots of
          these volumes. Requires {option}`config`.
        '';
      };
      fencing = mkOption {
        type = types.enum [
          "none"
          "reset"
        ];
        default = "none";
        description = ''
          What stops the writes that the kernel of an unreachable host still holds. With "none", nothing does, so
          failover is manual. With "reset", {option}`failover` applies: a host that loses its lease and cannot sync the
          VM's writes within seconds is reset by its watchdog, together with all of its other VMs. The VM then runs only
          on hosts with a watchdog device. If its host loses its lease, it kills all of its VMs with automatic failover
          instead of suspending them, and their failover takes longer.
        '';
      };
    };

    isOnSharedStorage = mkOption {
      type = types.functionTo types.bool;
      internal = true;
      readOnly = true;
      default = path: isShared && lib.hasPrefix "${mountPoint}/" "${path}/" && !lib.hasInfix ".." path;
      description = "Whether a path on the host is on the VM's shared storage.";
    };
    storageNeeds = mkOption {
      type = types.listOf types.str;
      internal = true;
      readOnly = true;
      default =
        optional isShared "mount:${mountPoint}"
        ++ optional (isShared && fencing == "reset" && config.failover == "automatic") "fence:reset";
      description = "What the VM's shared storage requires of a host.";
    };
    sharedInstances = mkOption {
      type = types.listOf types.attrs;
      internal = true;
      default = lib.optionals (isShared && config.config != null) (
        lib.genList (k: {
          inherit mountPoint;
          instance = "${name}-${toString k}";
          shares =
            lib.filter (share: config.isOnSharedStorage share.source)
              (import ../lib/uses.nix { inherit lib; } config (replica name config k)).shares;
        }) config.replicas
      );
      description = "Each replica on shared storage, with the virtiofs shares that its host must serve.";
    };
  };
}
