# The units in which backups, restores and snapshots run. The agent starts them, because it cannot read volumes itself.
# Each kind of target has its own template, so that only restic's has network access.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib) mkIf optional recursiveUpdate;
  cfg = config.services.blixard;
  inherit (cfg.backups) directory restic;
  confined = import ../lib/confined.nix;
  path = import ../lib/unit-path.nix { inherit lib; };
  command = "${lib.getExe cfg.package} volume-job";

  writable = [
    "-/run/blixard/volume-jobs"
    # For removing the limits of a test copy (system.control) with the copy.
    "/run/systemd"
    cfg.settings.node.data_dir
  ];

  job = description: {
    inherit description;
    # A job outlives the agent and a switch.
    restartIfChanged = false;
    stopIfChanged = false;
    startLimitIntervalSec = 0;
    unitConfig.CollectMode = "inactive-or-failed";
    serviceConfig = confined // {
      Type = "notify";
      Slice = "system.slice";
      ExecStart = "${command} run %i";
      # The job interrupts restic itself.
      KillMode = "mixed";
      UMask = "0077";
      ReadWritePaths = map path writable;
      # Volumes belong to the VM user, as whom it opens any that is a link.
      CapabilityBoundingSet = [
        "CAP_CHOWN"
        "CAP_DAC_OVERRIDE"
        "CAP_FOWNER"
        "CAP_SETGID"
        "CAP_SETUID"
      ];
      IOSchedulingClass = "best-effort";
      IOSchedulingPriority = 7;
      Nice = 10;
      PrivateDevices = true;
      PrivateNetwork = true;
      # A private /tmp needs free disk space, and a full disk must not prevent a cleanup or the deletion of a snapshot.
      PrivateTmp = false;
      # A volume may be a link to any file system.
      ProtectHome = false;
      RestrictAddressFamilies = [ "AF_UNIX" ];
      SystemCallFilter = [
        "@system-service"
        "~@privileged @resources"
        "@chown @setuid"
      ];
    };
  };

  oneshot =
    description: arguments:
    recursiveUpdate (job description) {
      serviceConfig = {
        Type = "oneshot";
        ExecStart = "${command} ${arguments}";
      };
    };

  # A base that the agent no longer waits for would keep the snapshots locked.
  bases = [
    "blixard-snapshot-base@%i.service"
    "blixard-restore-point-base@%i.service"
  ];
  afterBase = {
    conflicts = bases;
    after = bases;
  };

  repository = lib.removePrefix "local:" (toString restic.repository);
  isLocal = lib.hasPrefix "/" repository;
in
{
  config.systemd.timers.blixard-restore-points = mkIf cfg.enable {
    wantedBy = [ "timers.target" ];
    timerConfig = {
      OnCalendar = "hourly";
      # The default would delay the point of 13:00 by up to a minute, and so past the time that a user asks for.
      AccuracySec = "1s";
    };
  };

  config.systemd.services = mkIf cfg.enable {
    # Snapshots, the cleanup after any job that was killed, and reseeds, which run the programs of a runner.
    "blixard-volume-job@" =
      let
        unit = job "Blixard volume job %i";
      in
      unit // { serviceConfig = import ../lib/builds-views.nix unit.serviceConfig; };

    # The agent waits for one of these before it stops a VM, so that the next unit reads only what has changed since.
    "blixard-snapshot-base@" = oneshot "Snapshot of Blixard VM %i before its stop" "before-stop %i";
    "blixard-restore-point-base@" =
      oneshot "Restore point of Blixard VM %i before its stop" "point-before-stop %i";

    # The agent waits for one of these before it starts a VM with a new runner.
    "blixard-snapshot@" =
      oneshot "Snapshot of Blixard VM %i before its update" "before-update %i" // afterBase;
    "blixard-restore-point@" =
      oneshot "Restore point of Blixard VM %i before its update" "point-before-update %i" // afterBase;

    blixard-restore-points = oneshot "Hourly restore points of Blixard VMs" "restore-points" // {
      after = [ "blixard.service" ];
      unitConfig.ConditionPathExists = "/run/blixard/api.sock";
    };

    "blixard-volume-job-directory@" = mkIf (directory != null) (
      recursiveUpdate (job "Blixard volume job %i with the backup directory") {
        unitConfig.RequiresMountsFor = path directory;
        serviceConfig.ReadWritePaths = map path (writable ++ [ "-${directory}" ]);
      }
    );

    "blixard-volume-job-restic@" = mkIf restic.enable (
      recursiveUpdate (job "Blixard volume job %i with restic") {
        wants = [ "network-online.target" ];
        after = [ "network-online.target" ];
        path = [
          restic.package
          config.programs.ssh.package
        ]
        ++ optional (restic.rcloneConfigFile != null || lib.hasPrefix "rclone:" repository) pkgs.rclone;
        environment = import ../lib/proxy.nix { inherit config lib; } // {
          HOME = "/root";
          RCLONE_CONFIG = restic.rcloneConfigFile;
        };
        unitConfig.RequiresMountsFor = optional isLocal (path repository);
        serviceConfig = {
          CacheDirectory = "blixard-restic";
          CacheDirectoryMode = "0700";
          EnvironmentFile = optional (restic.environmentFile != null) restic.environmentFile;
          PrivateNetwork = false;
          # restic assembles its pack files there.
          PrivateTmp = true;
          # A local repository may not exist yet, and the address in a file is unknown here.
          ProtectSystem = if isLocal || restic.repository == null then "full" else "strict";
          RestrictAddressFamilies = confined.RestrictAddressFamilies ++ [ "AF_NETLINK" ];
        };
      }
    );
  };
}
