# The units that act on a VM from outside its own unit. The agent starts them, because it can neither use the hypervisor's
# control socket nor remove a link.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.services.blixard;

  # They can be started while the host shuts down, because they depend on nothing that is stopping by then.
  control = command: description: {
    inherit description;
    restartIfChanged = false;
    stopIfChanged = false;
    startLimitIntervalSec = 0;
    unitConfig = {
      DefaultDependencies = false;
      CollectMode = "inactive-or-failed";
    };
    serviceConfig =
      import ../lib/confined.nix
      // import ../lib/builds-views.nix {
        Type = "oneshot";
        Slice = "system.slice";
        PrivateTmp = false;
        ExecStart = "${lib.getExe cfg.package} gate ${command} %i";
        # A stop extends this by the VM's stop timeout.
        TimeoutStartSec = "60s";
        NotifyAccess = "main";
        # The launcher finds the VM's processes and switches to their user.
        ProtectProc = "default";
        UMask = "0077";
        CapabilityBoundingSet = [
          "CAP_SETGID"
          "CAP_SETUID"
        ];
        PrivateDevices = true;
        ReadWritePaths = [
          "-/run/blixard/vms"
          "-${cfg.settings.node.data_dir}/vms"
        ];
        SystemCallFilter = [
          "@system-service"
          "~@resources"
        ];
      };
  };
in
{
  config.systemd.services = lib.mkIf cfg.enable {
    # Shuts down the guest of a blixard-auto@, or of a blixard-vm@ that is still starting. The agent then stops that unit.
    "blixard-stop@" = control "ask" "Stop Blixard VM %i";
    "blixard-pause@" = control "pause" "Pause Blixard VM %i";
    "blixard-resume@" = control "resume" "Resume Blixard VM %i";

    # A backup or snapshot starts this. It resumes the guest when that job has finished or died, even without the agent.
    "blixard-hold@" = lib.recursiveUpdate (control "hold" "Pause Blixard VM %i for a backup") {
      serviceConfig = {
        Type = "notify";
        ExecStopPost = "${lib.getExe cfg.package} gate end-hold %i";
        # ExecStopPost= can be killed too.
        Restart = "on-abort";
        # A guest that the fence has suspended can be resumed only after that.
        TimeoutStopSec = "infinity";
      };
    };

    # Does the work of a VM's ExecStopPost= if that has not completed. On some kernels, it dies at once in a cgroup that the
    # fence has killed.
    "blixard-remove-devices@" =
      lib.recursiveUpdate (control "remove-devices" "Remove the devices of Blixard VM %i")
        {
          path = [ pkgs.iproute2 ];
          serviceConfig = {
            CapabilityBoundingSet = [ "CAP_NET_ADMIN" ];
            PrivateDevices = false;
            DevicePolicy = "closed";
            DeviceAllow = [ "/dev/net/tun rw" ];
            ReadWritePaths = [ "-/run/blixard/vms" ];
            RestrictAddressFamilies = [
              "AF_NETLINK"
              "AF_UNIX"
            ];
          };
        };
  };
}
