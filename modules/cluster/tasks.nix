# Scheduled tasks. Every host has a timer, and the first timer to elapse submits the task to the cluster.
{
  config,
  lib,
  ...
}:
let
  inherit (lib)
    concatMapStringsSep
    getExe
    literalExpression
    mapAttrs'
    mapAttrsToList
    mkIf
    mkOption
    nameValuePair
    optionals
    replaceStrings
    types
    ;
  cfg = config.services.blixard;

  task.options = {
    command = mkOption {
      type = types.nonEmptyListOf types.str;
      example = literalExpression ''[ "''${pkgs.restic}/bin/restic" "backup" "/srv" ]'';
      description = ''
        Program and its arguments. They are not interpreted by a shell. The program runs as
        {option}`services.blixard.settings.tasks.user`, and can write only to temporary directories.
      '';
    };
    schedule = mkOption {
      type = types.str;
      example = "*-*-* 03:00";
      description = ''
        When the task runs, as a {manpage}`systemd.time(7)` calendar event. It runs once in the whole cluster. If all
        hosts were off at that time, it runs when they are back. Use the same time zone on all hosts, or specify one
        here, as in "*-*-* 03:00 Europe/Berlin".
      '';
    };
    overlap = mkOption {
      type = types.enum [
        "skip"
        "wait"
      ];
      default = "skip";
      description = ''
        What happens if the task is due while its previous run is still active. "skip" skips the new run, and "wait"
        queues it, up to 100 runs.
      '';
    };
    cpus = mkOption {
      type = types.ints.positive;
      default = 1;
      description = "Number of CPUs allocated to the task, which also limits its CPU time.";
    };
    memoryMiB = mkOption {
      type = types.ints.positive;
      example = 256;
      description = "Memory allocated to the task, in MiB. The task is killed if it needs more.";
    };
    timeoutSeconds = mkOption {
      type = types.nullOr types.ints.positive;
      default = null;
      example = 3600;
      description = "Time in seconds after which a running task is terminated. If null, there is no timeout.";
    };
    retries = mkOption {
      type = types.ints.unsigned;
      default = 0;
      description = "Number of times that a failed task is retried.";
    };
    requires = mkOption {
      type = types.attrsOf types.str;
      default = { };
      example.zone = "a";
      description = "Labels that a host must have to run the task.";
    };
  };

  # Quotes an argument of ExecStart= so that systemd does not expand it.
  quote = argument: replaceStrings [ "%" "$" ] [ "%%" "$$" ] (builtins.toJSON argument);

  submission =
    name: task:
    concatMapStringsSep " " quote (
      [
        (getExe cfg.package)
        "due"
        name
        "--calendar=${task.schedule}"
        "--cpu=${toString task.cpus}"
        "--memory=${toString task.memoryMiB}"
        "--retries=${toString task.retries}"
      ]
      ++ optionals (task.overlap == "wait") [ "--waits" ]
      ++ optionals (task.timeoutSeconds != null) [ "--timeout=${toString task.timeoutSeconds}s" ]
      ++ mapAttrsToList (key: value: "--label=${key}=${value}") task.requires
      ++ [ "--" ]
      ++ task.command
    );
in
{
  options.services.blixard.tasks = mkOption {
    type = types.attrsOf (types.submodule task);
    default = { };
    description = ''
      Scheduled tasks. Each runs once in the whole cluster, on any host with free capacity. Declare the same tasks on
      all hosts, because any host may run a task and needs its programs. A name has up to 57 characters from a-z, 0-9
      and "-".
    '';
  };

  config = mkIf cfg.enable {
    users.users.blixard-due = mkIf (cfg.tasks != { }) {
      isSystemUser = true;
      group = "blixard";
      description = "Submission of Blixard's scheduled tasks";
    };

    systemd.services = mapAttrs' (
      name: task:
      nameValuePair "blixard-due-${name}" {
        description = "Submission of the Blixard task ${name}";
        after = [ "blixard.service" ];
        # systemd-analyze parses the schedule in the same way as the timer.
        path = [ config.systemd.package ];
        startLimitIntervalSec = 0;
        serviceConfig = import ../lib/confined.nix // {
          Type = "oneshot";
          ExecStart = submission name task;
          # Retries until the cluster has a leader.
          Restart = "on-failure";
          RestartSec = "30s";
          # Not a dynamic user, which D-Bus may refuse: the service reads the properties of its timer.
          User = "blixard-due";
          CapabilityBoundingSet = "";
        };
      }
    ) cfg.tasks;

    systemd.timers = mapAttrs' (
      name: task:
      nameValuePair "blixard-due-${name}" {
        description = "Schedule of the Blixard task ${name}";
        wantedBy = [ "timers.target" ];
        timerConfig = {
          OnCalendar = task.schedule;
          Persistent = true;
          # If the clock is set back while the service runs, systemd keeps the time of the last trigger, and waits for
          # the first occurrence after it. Any trigger resets that time. The service submits only what is due.
          OnUnitInactiveSec = "1h";
          AccuracySec = "1s";
        };
      }
    ) cfg.tasks;
  };
}
