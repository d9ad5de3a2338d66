# Services that handle the files of VMs for the agent, which has no capabilities.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.services.blixard;
  blixard = lib.getExe cfg.package;
  inherit (cfg.settings.node) data_dir;
  inherit (cfg.settings) vms;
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
    assertions = [
      {
        assertion = vms.group != "kvm";
        message = ''
          services.blixard on ${config.networking.hostName}: settings.vms.group is "kvm", so whoever may use KVM could read the VMs' directories.
          Remove the setting. The hypervisors always have kvm as a supplementary group.
        '';
      }
    ];

    # A running hypervisor keeps the primary group that it was started with, so the membership is explicit.
    users.groups.blixard-vm = lib.mkIf (vms.group == "blixard-vm") { members = [ vms.user ]; };

    # A start closes the directory of its instance. This closes those of running and stopped instances, and set-aside volumes.
    # Root owns a directory that is a file system of its own, and a running hypervisor needs its group to write there.
    systemd.services.blixard-close-directories = {
      description = "Permissions of the directories of Blixard VMs";
      wantedBy = [ "multi-user.target" ];
      unitConfig.ConditionPathIsDirectory = lib.replaceStrings [ "%" ] [ "%%" ] "${data_dir}/vms";
      serviceConfig = sandbox // {
        # Neither a boot nor a switch waits for a disk that hangs.
        Type = "exec";
        RemainAfterExit = true;
        ExecStart = toString [
          "${pkgs.findutils}/bin/find ${path "${data_dir}/vms"} -mindepth 1 -maxdepth 1 -type d"
          "( -group kvm -o -user ${vms.user} -perm /o=rwx )"
          "( ! -user root -o ! -execdir test -e /run/blixard/vms/{}.json \\; )"
          "-execdir chmod o= {} \\; -execdir chgrp ${vms.group} {} \\;"
        ];
        ReadWritePaths = [ (path "${data_dir}/vms") ];
        PrivateTmp = false;
        CapabilityBoundingSet = [
          "CAP_CHOWN"
          "CAP_FOWNER"
        ];
      };
    };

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
