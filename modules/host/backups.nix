# Backups of the volumes on this host, which a timer makes.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib)
    getExe
    mkIf
    mkOption
    types
    ;
  cfg = config.services.blixard;
  inherit (cfg) backups;
  inherit (import (pkgs.path + "/nixos/lib/utils.nix") { inherit config lib pkgs; })
    escapeSystemdExecArgs
    ;
  path = import ../lib/unit-path.nix { inherit lib; };
in
{
  options.services.blixard.backups = {
    directory = mkOption {
      type = types.nullOr (types.strMatching "/.+");
      default = null;
      example = "/mnt/backup";
      description = ''
        Directory that gets backups of all volumes on this host, or null for none. It has to be there; where its path is
        below a mount point, that is mounted first. Root writes to it.
      '';
    };
    schedule = mkOption {
      type = types.str;
      default = "*-*-* 02:00";
      description = ''
        Times at which `blixard-backup.service` runs, as {manpage}`systemd.time(7)` writes them. It runs after the next boot if the
        host was off.
      '';
    };
    keep = mkOption {
      type = types.ints.positive;
      default = 7;
      description = "Number of backups of each instance that stay. Earlier ones are removed once a new one is whole.";
    };
    nextWithinHours = mkOption {
      type = types.ints.positive;
      default = 48;
      description = "Time in hours after which `blixard status` reports a volume that has no newer backup.";
    };
  };

  config = mkIf (cfg.enable && backups.directory != null) {
    systemd.services.blixard-backup = {
      description = "Backup of the volumes of Blixard VMs";
      after = [ "blixard.service" ];
      startAt = backups.schedule;
      # A switch doesn't end one that is being made.
      restartIfChanged = false;
      unitConfig.RequiresMountsFor = path backups.directory;
      serviceConfig = import ../lib/confined.nix // {
        Type = "oneshot";
        ExecStart = escapeSystemdExecArgs [
          (getExe cfg.package)
          "volume"
          "backup"
          "--to"
          backups.directory
          "--keep"
          backups.keep
          "--next-within"
          "${toString backups.nextWithinHours}h"
        ];
        # Where the directory is missing, the program says so better than systemd.
        ReadWritePaths = map path [
          "-${backups.directory}"
          cfg.settings.node.data_dir
        ];
        # Volumes belong to the user of VMs.
        CapabilityBoundingSet = "CAP_DAC_OVERRIDE";
        IOSchedulingClass = "idle";
        Nice = 10;
        PrivateDevices = true;
        PrivateNetwork = true;
        ProtectHome = false;
        RestrictAddressFamilies = [ "AF_UNIX" ];
        SystemCallFilter = [
          "@system-service"
          "~@privileged @resources"
        ];
      };
    };
    systemd.timers.blixard-backup.timerConfig.Persistent = true;
  };
}
