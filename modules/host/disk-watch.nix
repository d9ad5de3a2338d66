# The service that detects full, failed and hanging disks, and resumes the guests that QEMU paused for them. It exits on a host
# without volumes or writable disks, and the launcher or the agent starts it again through the socket.
{ config, lib, ... }:
let
  cfg = config.services.blixard;
in
{
  config = lib.mkIf cfg.enable {
    systemd.sockets.blixard-disk-watch = {
      description = "Socket of the Blixard guest monitor";
      wantedBy = [ "sockets.target" ];
      socketConfig = {
        ListenDatagram = "/run/blixard/disk-watch.sock";
        SocketGroup = "blixard";
        SocketMode = "0600";
        DirectoryMode = "0750";
      };
    };

    systemd.services.blixard-disk-watch = {
      description = "Blixard guest monitor";
      # A switch starts it for the VMs that are already running.
      wantedBy = [ "multi-user.target" ];
      requires = [ "blixard-disk-watch.socket" ];
      after = [ "blixard-disk-watch.socket" ];
      stopIfChanged = false;
      startLimitIntervalSec = 0;
      serviceConfig = import ../lib/confined.nix // {
        Type = "notify";
        ExecStart = "${lib.getExe cfg.package} gate disk-watch";
        StandardInput = "socket";
        StandardOutput = "journal";
        Restart = "on-failure";
        RestartSec = "1s";
        # A private /tmp needs disk space.
        PrivateTmp = false;
        # It finds QEMU's monitor on the command line, and connects as the VM user.
        ProtectProc = "default";
        CapabilityBoundingSet = [
          "CAP_SETGID"
          "CAP_SETUID"
        ];
        # An image may be a link to any file system.
        ProtectHome = false;
        DevicePolicy = "closed";
        # It must see whether the file systems of the volumes are writable.
        ProtectSystem = "full";
        UMask = "0077";
        MemoryDenyWriteExecute = true;
        PrivateNetwork = true;
        RestrictAddressFamilies = [ "AF_UNIX" ];
        SystemCallFilter = [
          "@system-service"
          "~@resources"
        ];
      };
    };
  };
}
