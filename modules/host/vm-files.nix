# Services that handle the files of VMs for the agent, which has no capabilities.
{ config, lib, ... }:
let
  cfg = config.services.blixard;
  blixard = lib.getExe cfg.package;
  inherit (cfg.settings.node) data_dir;
  path = import ../lib/unit-path.nix { inherit lib; };

  sandbox = import ../lib/confined.nix // {
    MemoryDenyWriteExecute = true;
    PrivateDevices = true;
    PrivateNetwork = true;
    RestrictAddressFamilies = [ "AF_UNIX" ];
    SystemCallFilter = [
      "@system-service"
      "~@resources"
    ];
  };
in
{
  config = lib.mkIf cfg.enable {
    systemd.sockets.blixard-access = {
      description = "Socket of the access check for Blixard VM secrets";
      wantedBy = [ "sockets.target" ];
      listenStreams = [ "/run/blixard/access.sock" ];
      socketConfig = {
        SocketGroup = "blixard";
        SocketMode = "0600";
        DirectoryMode = "0750";
      };
    };

    # Opens secrets as the VM user, so it must hide the same paths as a VM's unit. It starts only if a VM needs a secret.
    systemd.services.blixard-access = {
      description = "Access check for Blixard VM secrets";
      startLimitIntervalSec = 0;
      serviceConfig = sandbox // {
        ExecStart = "${blixard} gate access";
        StandardInput = "socket";
        StandardOutput = "journal";
        CapabilityBoundingSet = [
          "CAP_SETGID"
          "CAP_SETUID"
        ];
      };
    };

    # Deletes everything except the volumes of an instance that has left this host.
    systemd.services."blixard-purge@" = {
      description = "Cleanup of Blixard VM %i";
      restartIfChanged = false;
      startLimitIntervalSec = 0;
      unitConfig.CollectMode = "inactive-or-failed";
      serviceConfig = sandbox // {
        Type = "oneshot";
        ExecStart = "${blixard} gate purge --data-dir ${path data_dir} %i";
        ReadWritePaths = [ (path "-${data_dir}/vms") ];
        # A private /tmp needs free disk space, and a full disk must not prevent the cleanup.
        PrivateTmp = false;
        CapabilityBoundingSet = [
          "CAP_DAC_OVERRIDE"
          "CAP_FOWNER"
        ];
      };
    };
  };
}
