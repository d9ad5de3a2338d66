# Per-VM options that control how its volumes are replicated and moved.
{ cfg }:
{
  config,
  lib,
  name,
  options,
  ...
}:
let
  inherit (lib) mkOption types;
  isStated = import ../lib/is-stated.nix { inherit lib; };
  inherit (import ../lib/copy-obstacles.nix { inherit lib; } name config) ofMirror ofMove;
  followsCluster =
    cfg.volumes.replicas > 1
    && config.diskMiB > 0
    && config.host == null
    && config.sharedStorage.mountPoint == null
    && !config.placement.everywhere;
  obstacles = ofMove "Replication" ++ ofMirror "Replication";
in
{
  options = {
    restorePoints = mkOption {
      type = types.nullOr (
        types.either types.bool (
          types.submodule {
            options = {
              hourly = mkOption {
                type = types.ints.between 0 255;
                default = 24;
                description = "Number of the latest hourly restore points to keep.";
              };
              daily = mkOption {
                type = types.ints.between 0 255;
                default = 7;
                description = "Number of days whose first restore point is kept.";
              };
            };
          }
        )
      );
      default = null;
      example = {
        hourly = 48;
        daily = 30;
      };
      description = ''
        The snapshots that the host takes each hour and before each update, for `blixard vm rollback --to`. With null, a
        QEMU guest keeps 24 hourly and 7 daily points, if the host's file system has reflinks or the guest has at most
        32 GiB of data, and they take at most twice its data. With true or a set, any VM with local volumes gets points
        without these limits; without reflinks, a guest that is not QEMU's is then paused each hour while its data are
        read. With false, it gets none. Points only use disk space that is not reserved. A change does not restart the VM.
      '';
    };
    volumes = {
      replicas = mkOption {
        type = types.ints.between 1 2;
        default = 1;
        example = 2;
        description = ''
          Number of hosts that have each instance's volumes. With 2, every write also goes to a standby host before the
          guest sees it complete, and the VM can fail over to that host. While the standby is out of sync, for example
          because it is unreachable, the VM runs with one copy and cannot fail over. The standby reserves the VM's disk
          space, memory and CPUs. Requires QEMU 10.0 or newer, and raw images with plain file names. A change can
          restart the VM.
          {option}`services.blixard.volumes.replicas` changes the default.
        '';
      };
      syncEveryWrite = mkOption {
        type = types.bool;
        default = false;
        description = ''
          Whether the standby host syncs every write to its disk before it acknowledges it. The standby's copy then stays
          usable if both hosts lose power together, at the cost of one disk flush per write. Requires
          {option}`volumes.replicas` = 2.
        '';
      };
      moveOnDrain = mkOption {
        type = types.bool;
        default = false;
        description = ''
          Whether a drain, rolling reboot or shutdown of the host copies unreplicated volumes to another host and moves
          the VM there, as `--with-volumes` does. Otherwise the VM is down until its host is back.
        '';
      };
      standbyTimeoutSeconds = mkOption {
        type = types.ints.between 1 65535;
        default = 300;
        description = ''
          Time in seconds after which a standby that is unreachable or could not run the VM is replaced by another host,
          which needs a full copy. If this is shorter than a reboot, every reboot of the standby causes such a copy.
        '';
      };
    };

    replicationObstacles = mkOption {
      type = types.listOf types.str;
      internal = true;
      readOnly = true;
      default = lib.optionals (followsCluster && !isStated options.volumes.replicas) obstacles;
      description = "Why the VM does not have the cluster's number of copies, unless it has chosen its own.";
    };
    losesFailover = mkOption {
      type = types.bool;
      internal = true;
      readOnly = true;
      default =
        config.stateless == null
        && config.hasRootVolume
        && lib.length config.ownVolumes == 1
        && config.host == null
        && config.sharedStorage.mountPoint == null
        && !config.placement.everywhere
        && config.volumes.replicas == 1
        # state-refusals.nix already asks about that.
        && !config.stated.diskMiB;
      description = "Whether only a root volume that the user has not asked for ties the VM to one host.";
    };
    volumePolicy = mkOption {
      type = types.attrs;
      internal = true;
      readOnly = true;
      default = lib.filterAttrs (name: value: value != options.volumes.${name}.default) config.volumes;
      description = "The options in `volumes` that differ from their defaults, as the manifest has them.";
    };
  };

  # It yields even to a lib.mkDefault.
  config.volumes.replicas = lib.mkIf (followsCluster && obstacles == [ ]) (
    lib.mkOverride 1400 cfg.volumes.replicas
  );
}
