# What the units of all virtiofs shares have in common. A daemon exits when the hypervisor disconnects from its socket.
{
  config,
  lib,
  pkgs,
}:
let
  inherit (import (pkgs.path + "/nixos/lib/utils.nix") { inherit config lib pkgs; })
    escapeSystemdExecArg
    ;
  shell = script: "${pkgs.runtimeShell} -c ${escapeSystemdExecArg script}";

  # Runs a script as root with the instance in $1 and a file for the hypervisor's PID in $2.
  privileged = instance: script: "+${shell script} - ${instance} /run/blixard-shares/%n.pid";
  hypervisorPid = ''systemctl show --value --property=MainPID "blixard-auto@$1" "blixard-vm@$1" | sort -n | tail -n 1'';
  path = import ../lib/unit-path.nix { inherit lib; };
  inherit (import ../lib/host-paths.nix { inherit lib; }) isAtHome;

  socketConfig = {
    SocketUser = config.services.blixard.settings.vms.user;
    SocketMode = "0600";
    RemoveOnStop = true;
  };

  service = instance: {
    # The guest's file system hangs without the daemon, so a switch must neither restart nor stop it.
    restartIfChanged = false;
    stopIfChanged = false;
    unitConfig.X-StopOnRemoval = false;
    startLimitIntervalSec = 0;
    serviceConfig = import ../lib/confined.nix // {
      # A VM that outlives its daemon is killed, and so restarted. virtiofsd also exits with status 0 after some errors, so the
      # status is unreliable. The PID is saved first, because the VM may already have started again when the daemon is gone.
      # The wait lets the console service record a reset first; see VCPU_TIMEOUT in agent/host/src/console/monitor.rs.
      ExecStartPre = privileged instance ''${hypervisorPid} > "$2"'';
      ExecStopPost = privileged instance ''
        pid=0
        if [ -e "$2" ]; then pid=$(cat "$2"); rm "$2"; elif [ "$SERVICE_RESULT" != success ]; then pid=$(${hypervisorPid}); fi
        [ "$pid" -gt 0 ] || exit 0
        timeout 3 tail --pid="$pid" --sleep-interval=0.05 --follow /dev/null && exit
        echo "virtiofsd exited while $1 was running; killing the VM" >&2
        kill -KILL "$pid"
      '';
      Slice = "blixard-vms.slice";
      LimitNOFILE = 1048576;
      PrivateNetwork = true;
      RestrictAddressFamilies = [ "AF_UNIX" ];
    };
  };

  # The units that serve a host directory to an instance, with a daemon that runs as root.
  directory =
    instance: share:
    let
      description = "${share.source} for the Blixard VM ${instance}";
    in
    {
      unit = "blixard-share-${instance}-${share.tag}";
      socket = {
        description = "Socket of ${description}";
        wantedBy = [ "sockets.target" ];
        listenStreams = [ share.socket ];
        inherit socketConfig;
      };
      service = lib.recursiveUpdate (service instance) {
        inherit description;
        unitConfig.RequiresMountsFor = path share.source;
        serviceConfig = {
          ExecStart = shell "exec ${share.command} --fd=3 --sandbox=chroot";
          ReadWritePaths = lib.optional (!share.readOnly) (path share.source);
          ProtectHome = !isAtHome share.source;
          # A guest may set any owner and mode.
          RestrictSUIDSGID = false;
          CapabilityBoundingSet = [
            "CAP_CHOWN"
            "CAP_DAC_OVERRIDE"
            "CAP_DAC_READ_SEARCH"
            "CAP_FOWNER"
            "CAP_FSETID"
            "CAP_MKNOD"
            "CAP_SETFCAP"
            "CAP_SETGID"
            "CAP_SETPCAP"
            "CAP_SETUID"
            "CAP_SYS_CHROOT"
          ];
          # No PrivateDevices, because it removes CAP_MKNOD.
          DevicePolicy = "closed";
        };
      };
    };
in
{
  inherit
    directory
    service
    shell
    socketConfig
    ;
}
