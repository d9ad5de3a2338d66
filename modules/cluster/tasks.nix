# Scheduled tasks: a timer on every host, of which the first to elapse has the cluster run the task.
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
      description = "Program and its arguments. No shell reads them.";
    };
    schedule = mkOption {
      type = types.str;
      example = "*-*-* 03:00";
      description = ''
        Times at which the task runs, once in the whole cluster, as {manpage}`systemd.time(7)` writes them. If all hosts were
        off at such a time, it runs once they are up. Give all hosts the same time zone, or name one here, as in
        "*-*-* 03:00 Europe/Berlin".
      '';
    };
    overlap = mkOption {
      type = types.enum [
        "skip"
        "wait"
      ];
      default = "skip";
      description = ''
        What happens if the task is due while the run before it still goes on: with "skip" it is left out this time, with
        "wait" it runs afterwards.
      '';
    };
    cpus = mkOption {
      type = types.ints.positive;
      default = 1;
      description = "CPUs that the task takes.";
    };
    memoryMiB = mkOption {
      type = types.ints.positive;
      example = 256;
      description = "Memory that the task takes, in MiB.";
    };
    timeoutSeconds = mkOption {
      type = types.nullOr types.ints.positive;
      default = null;
      example = 3600;
      description = "Time in seconds after which a task that still runs is ended. With null it may run for any time.";
    };
    retries = mkOption {
      type = types.ints.unsigned;
      default = 0;
      description = "Number of times that the task is run again if it fails.";
    };
    requires = mkOption {
      type = types.attrsOf types.str;
      default = { };
      example.zone = "a";
      description = "Labels that a host must have to run the task.";
    };
  };

  # An argument of ExecStart=, which systemd takes as it is.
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
      Tasks that run at certain times, each once in the whole cluster, on whichever host has room. Declare them on all hosts
      alike: any of them may run one, and needs its programs. A name has up to 57 of a-z, 0-9 and "-".
    '';
  };

  config = mkIf cfg.enable {
    systemd.services = mapAttrs' (
      name: task:
      nameValuePair "blixard-due-${name}" {
        description = "Submission of the Blixard task ${name}";
        after = [ "blixard.service" ];
        # It reads the schedule as its timer does.
        path = [ config.systemd.package ];
        startLimitIntervalSec = 0;
        serviceConfig = {
          Type = "oneshot";
          ExecStart = submission name task;
          # Until the cluster has a leader.
          Restart = "on-failure";
          RestartSec = "30s";
          DynamicUser = true;
          SupplementaryGroups = "blixard";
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
          AccuracySec = "1s";
        };
      }
    ) cfg.tasks;
  };
}
