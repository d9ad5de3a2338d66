# Imported by every guest: saves small files and restores them wherever the VM next starts, without a volume.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.blixard.savedFiles;
  run = "${pkgs.runtimeShell} ${./saved-files.sh}";
  path = [
    pkgs.gnutar
    pkgs.gzip
  ];
  save = "${run} save ${lib.escapeShellArgs cfg}";
in
{
  options.blixard.savedFiles = lib.mkOption {
    type = lib.types.listOf lib.types.str;
    default = [ ];
    internal = true;
  };

  config = lib.mkIf (cfg != [ ]) {
    microvm = {
      # The launcher creates the disk if the runner has this script.
      binScripts.blixard-saved-files = "# ${lib.concatStringsSep " " (map lib.strings.escapeNixString cfg)}";
      # After the other volumes, so that they keep their drive letters.
      volumes = lib.mkAfter [
        {
          image = ".saved-files";
          autoCreate = false;
          mountPoint = null;
          size = 0;
        }
      ];
      # A runner that is started manually, or by an older version of Blixard, saves nothing.
      preStart = ''
        [ -e .saved-files ] || truncate -s 32K .saved-files
      '';
    };
    systemd.services.blixard-saved-files = {
      description = "Files that the cluster keeps for this VM";
      wantedBy = [ "sysinit.target" ];
      before = [
        "shutdown.target"
        "sysinit.target"
      ];
      after = [ "local-fs.target" ];
      conflicts = [ "shutdown.target" ];
      inherit path;
      unitConfig.DefaultDependencies = false;
      serviceConfig = {
        Type = "oneshot";
        RemainAfterExit = true;
      };
      script = "${run} restore ${lib.escapeShellArgs cfg}";
      preStop = save;
    };
    systemd.services.blixard-save-files = {
      description = "Saving files that the cluster keeps for this VM";
      inherit path;
      serviceConfig.Type = "oneshot";
      script = save;
    };
    systemd.timers.blixard-save-files = {
      wantedBy = [ "timers.target" ];
      timerConfig = {
        OnBootSec = "30s";
        OnUnitActiveSec = "1min";
      };
    };
  };
}
