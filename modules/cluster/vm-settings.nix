# The VM options that reach the manifest as they are, under the same names.
#
# Each is null by default, which leaves it out: a manifest that does not use it is unchanged, and older agents accept it.
{ lib }:
let
  inherit (lib) mkOption types;
in
{
  minAvailable = mkOption {
    type = types.nullOr types.ints.unsigned;
    default = null;
    example = 3;
    description = ''
      Number of replicas that stay ready during updates, drains, reboots, moves and restarts. It must be less than
      {option}`replicas`. A replica is stopped only while this many others are ready, so a lower number speeds up
      drains and updates. If null, all replicas but one stay ready. A drain does not wait for replicas that can
      run only on the drained host.
    '';
  };
  diskLimits = mkOption {
    type = types.nullOr (
      types.submodule {
        options.bandwidthMiB = mkOption {
          type = types.nullOr (types.ints.between 1 1000000);
          default = null;
          description = "Maximum rate of reads and writes together, in MiB per second. If null, it is unlimited.";
        };
        options.iops = mkOption {
          type = types.nullOr (types.ints.between 1 100000000);
          default = null;
          description = "Maximum number of reads and writes per second. If null, it is unlimited.";
        };
      }
    );
    default = null;
    example = {
      bandwidthMiB = 50;
      iops = 1000;
    };
    description = ''
      Limits on the IO of each replica, which all of its writable disks share. They require QEMU, and work on any
      file system. They do not apply to read-only disks, shares, backups or resyncs. Changing them does not restart
      the VM.
    '';
  };
  router = mkOption {
    type = types.nullOr types.bool;
    default = null;
    example = true;
    description = ''
      Whether the guest may forward packets from other addresses, answer DHCP and send router advertisements on a LAN.
      {option}`services.blixard.networks.<name>.antiSpoofing` then does not apply to it, and these packets are not reported.
      It has no effect on a private network. Changing it does not restart the VM.
    '';
  };
  updatePolicy = mkOption {
    type = types.nullOr (types.enum (import ../lib/update-policies.nix));
    default = null;
    example = "manual";
    description = ''
      How a change that requires a restart is applied to running replicas. "rolling" replaces them one at a time,
      and waits for each to become ready. If one does not, the update is rolled back, or only halted if the VM has
      volumes, shared storage or directories of its host. "live" does the same, but a guest that shares its host's
      store and has the guest module is updated without a restart if only its system has changed.
      "onRestart" waits until the cluster starts a replica again, as after {command}`blixard vm restart` or a
      failover; a guest's reboot or crash does not count. "manual" waits for {command}`blixard vm update`. If null,
      {option}`services.blixard.cluster.updatePolicy` applies.
    '';
  };
  probationSeconds = mkOption {
    type = types.nullOr (types.ints.between 0 65535);
    default = null;
    example = 1800;
    description = ''
      Time in seconds after an updated replica has become ready during which a crash still fails the update. It
      does not delay the next replica. If null, it is 300; 0 disables it.
    '';
  };
  startTimeoutSeconds = mkOption {
    type = types.nullOr (types.ints.between 1 65535);
    default = null;
    example = 3600;
    description = ''
      Time in seconds that the guest may take to become ready before it is killed. A guest that passes its check
      is never killed by this timeout. If null, a guest with {option}`notifies` has 900 seconds to notify, and no
      guest is killed for failing its check. Changing it does not restart the VM.
    '';
  };
  stopTimeoutSeconds = mkOption {
    type = types.nullOr (types.ints.between 1 3600);
    default = null;
    example = 600;
    description = ''
      Time in seconds that the guest may take to shut down before it is killed. If null, it is 150. Changing it
      does not restart the VM.
    '';
  };
}
