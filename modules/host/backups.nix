# The backup targets of this host, and the schedules on which its volumes are backed up and verified.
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
  hasDirectory = backups.directory != null;
  hasRestic = backups.restic.enable;

  systemCalls = [
    "@system-service"
    "~@privileged @resources"
  ];
  scheduled = description: arguments: {
    inherit description;
    after = [ "blixard.service" ];
    # A switch must not interrupt a running backup.
    restartIfChanged = false;
    serviceConfig = import ../lib/confined.nix // {
      Type = "oneshot";
      ExecStart = escapeSystemdExecArgs (
        [
          (getExe cfg.package)
          "volume"
        ]
        ++ arguments
      );
      CapabilityBoundingSet = "";
      PrivateDevices = true;
      PrivateNetwork = true;
      RestrictAddressFamilies = [ "AF_UNIX" ];
      SystemCallFilter = systemCalls;
    };
  };

  # The agent runs the work in the units of volume-jobs.nix, and this unit waits for it.
  throughJobs =
    description: command: target: arguments:
    scheduled description (
      [
        command
        "--target"
        target
        "--on"
        cfg.settings.node.name
      ]
      ++ arguments
    );

  # A backup that was not tested, or has failed its test, is a problem in the status, and no failure of this unit.
  bootTest =
    description: target:
    lib.recursiveUpdate (throughJobs description "verify" target [ "--boot" ]) {
      serviceConfig.SuccessExitStatus = [
        3
        4
      ];
    };
  testsBoot = backups.bootTestSchedule != null;

  toDirectory =
    lib.recursiveUpdate
      (scheduled "Backup of the volumes of Blixard VMs" [
        "backup"
        "--scheduled"
        "--to"
        backups.directory
        "--keep"
        backups.keep
      ])
      {
        unitConfig.RequiresMountsFor = path backups.directory;
        serviceConfig = {
          # The "-" prefix lets blixard report a missing directory, which it does more clearly than systemd.
          ReadWritePaths = map path [
            "-${backups.directory}"
            "-/run/blixard/volume-jobs"
            cfg.settings.node.data_dir
          ];
          # Volumes belong to the VM user, as whom the command opens any that is a link.
          CapabilityBoundingSet = [
            "CAP_DAC_OVERRIDE"
            "CAP_SETGID"
            "CAP_SETUID"
          ];
          SystemCallFilter = systemCalls ++ [ "@setuid" ];
          IOSchedulingClass = "idle";
          Nice = 10;
          ProtectHome = false;
        };
      };

  timer = timerConfig: {
    wantedBy = [ "timers.target" ];
    inherit timerConfig;
  };
  calendarTimer =
    event:
    timer {
      OnCalendar = event;
      Persistent = true;
    };
in
{
  imports = [
    ./backup-exclusions.nix
    ./restic.nix
    ./trials.nix
    ./volume-jobs.nix
  ];

  options.services.blixard.backups = {
    directory = mkOption {
      type = types.nullOr (types.strMatching "/.+");
      default = null;
      example = "/mnt/backup";
      description = ''
        Directory to which the volumes of this host's VMs are backed up, or null for none. It must exist. If it is below
        a mount point, that file system is mounted first. Backups are written as root. Scratch volumes, shares and
        volumes on shared storage are not backed up. A backup fails if it lacks any other volume, such as a passed-through
        disk, unless {option}`exclude` lists that.
      '';
    };
    incremental = mkOption {
      type = types.nullOr types.bool;
      default = null;
      example = false;
      description = ''
        Whether a backup to {option}`directory` stores only what has changed, compressed, and shares the rest by hard
        links. Each image is then a directory of pieces; with false, it is a plain file. With null, backups are
        incremental unless the cluster may still have hosts of release 0.5.0.
      '';
    };
    mountPoint = mkOption {
      type = types.nullOr (types.strMatching "/.+");
      default = null;
      example = "/mnt/backup";
      description = ''
        Path at which a file system must be mounted before a backup is written below it. Set it for a disk that is not in
        {option}`fileSystems`, such as a ZFS dataset. Otherwise, a missing mount is detected only after a first backup to it.
      '';
    };
    schedule = mkOption {
      type = types.str;
      default = "*-*-* 02:00";
      description = ''
        When the volumes are backed up, as a {manpage}`systemd.time(7)` calendar event. If the host was off at that time,
        the backup runs after the next boot.
      '';
    };
    verifySchedule = mkOption {
      type = types.nullOr types.str;
      default = "Sun 05:00";
      description = ''
        When backups are read and checked, as a {manpage}`systemd.time(7)` calendar event, or null for never. This covers
        all backups in the directory, and the latest of each instance in the restic repository.
      '';
    };
    bootTestSchedule = mkOption {
      type = types.nullOr types.str;
      default = null;
      example = "Sat 05:00";
      description = ''
        When the latest backup of each instance in each target boots as an isolated test copy, as a
        {manpage}`systemd.time(7)` calendar event, or null for never. A copy that does not become ready is reported as a
        problem. It requires QEMU, a readiness check and free memory, and for restic the disk space of the volumes.
      '';
    };
    keep = mkOption {
      type = types.ints.positive;
      default = 7;
      description = ''
        Number of scheduled backups to keep per instance and target, and likewise of manual ones. The first scheduled
        backup of each of as many days stays too. Older backups are removed after a new backup of their kind has
        succeeded, except for the last backup of each volume.
      '';
    };
    nextWithinHours = mkOption {
      type = types.ints.positive;
      default = 48;
      description = "Time in hours after which `blixard status` reports a volume that has no newer backup in a target.";
    };
  };

  config = mkIf (cfg.enable && (hasDirectory || hasRestic)) {
    services.blixard.settings.backups = lib.filterAttrs (_: value: value != null) {
      inherit (backups) directory incremental keep;
      mount_point = backups.mountPoint;
      next_within_hours = backups.nextWithinHours;
    };

    systemd.services = {
      blixard-backup = mkIf hasDirectory toDirectory;
      blixard-backup-verify = mkIf hasDirectory (
        throughJobs "Verification of the backups of Blixard VMs" "verify" "directory" [ ]
      );
      blixard-backup-boot = mkIf (hasDirectory && testsBoot) (
        bootTest "Boot test of the backups of Blixard VMs" "directory"
      );
      blixard-backup-restic-boot = mkIf (hasRestic && testsBoot) (
        bootTest "Boot test of the restic backups of Blixard VMs" "restic"
      );
      blixard-backup-restic = mkIf hasRestic (
        throughJobs "Backup of the volumes of Blixard VMs with restic" "backup" "restic" [ "--scheduled" ]
      );
      blixard-backup-restic-verify = mkIf hasRestic (
        throughJobs "Verification of the restic backups of Blixard VMs" "verify" "restic" [ "--latest" ]
      );
      blixard-backup-restic-prune = mkIf hasRestic (
        scheduled "Prune of the restic repository of Blixard VMs" [
          "prune"
          "--on"
          cfg.settings.node.name
        ]
      );
    };

    systemd.timers = {
      blixard-backup = mkIf hasDirectory (calendarTimer backups.schedule);
      blixard-backup-verify = mkIf (hasDirectory && backups.verifySchedule != null) (
        calendarTimer backups.verifySchedule
      );
      blixard-backup-boot = mkIf (hasDirectory && testsBoot) (calendarTimer backups.bootTestSchedule);
      blixard-backup-restic-boot = mkIf (hasRestic && testsBoot) (calendarTimer backups.bootTestSchedule);
      blixard-backup-restic = mkIf (hasRestic && backups.restic.timerConfig != null) (
        timer backups.restic.timerConfig
      );
      blixard-backup-restic-verify = mkIf (hasRestic && backups.verifySchedule != null) (
        calendarTimer backups.verifySchedule
      );
      blixard-backup-restic-prune = mkIf (hasRestic && backups.restic.pruneSchedule != null) (
        calendarTimer backups.restic.pruneSchedule
      );
    };
  };
}
