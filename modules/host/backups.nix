# Scheduled backups of the volumes on this host.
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
        Directory to which all volumes on this host are backed up, or null to disable backups. It must exist. If it is
        below a mount point, that file system is mounted first. Backups are written as root.
      '';
    };
    schedule = mkOption {
      type = types.str;
      default = "*-*-* 02:00";
      description = ''
        When `blixard-backup.service` runs, as a {manpage}`systemd.time(7)` calendar event. If the host was off at that
        time, the backup runs after the next boot.
      '';
    };
    keep = mkOption {
      type = types.ints.positive;
      default = 7;
      description = ''
        Number of backups to keep per instance. Older backups are removed once a new backup is complete.
      '';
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
      # A switch must not interrupt a running backup.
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
        # The "-" prefix lets blixard report a missing directory, which it does more clearly than systemd.
        ReadWritePaths = map path [
          "-${backups.directory}"
          cfg.settings.node.data_dir
        ];
        # Volumes belong to the VM user.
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
