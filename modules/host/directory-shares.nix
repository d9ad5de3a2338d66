# The read-only virtiofs shares of a VM that is not pinned. The launcher starts and stops this service.
#
# The commands come from the VM's runner, and so from whoever may create VMs. They therefore run as the VM user, each in a view
# of its directory.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.services.blixard;
  inherit (cfg.settings) node vms;
  virtiofsd = import ./virtiofsd-units.nix { inherit config lib pkgs; };
  path = import ../lib/unit-path.nix { inherit lib; };
in
{
  config = lib.mkIf cfg.enable {
    systemd.services."blixard-directories@" = lib.recursiveUpdate (virtiofsd.service "%i") {
      description = "Read-only shares for Blixard VM %i";
      # At shutdown the guest may read them until it has stopped.
      before = [
        "blixard-auto@%i.service"
        "blixard-vm@%i.service"
      ];
      serviceConfig = import ../lib/builds-views.nix {
        Type = "notify";
        EnvironmentFile = "-/run/blixard/vms/%i.directory-shares";
        ExecStart = "${lib.getExe cfg.package} gate directories \${RUNNER}";
        User = vms.user;
        Group = vms.group;
        SupplementaryGroups = [ "kvm" ];
        RuntimeDirectory = "blixard-shares/%i";
        RuntimeDirectoryMode = "0700";
        InaccessiblePaths = [
          (path "-${node.data_dir}")
          "-/run/blixard"
        ];
        AmbientCapabilities = [ "CAP_SYS_ADMIN" ];
        PrivateDevices = true;
        # It would block openat2, with which virtiofsd keeps the guest within the directory.
        RestrictSUIDSGID = false;
        # The hypervisors have the same user.
        RemoveIPC = false;
        SystemCallFilter = [
          "@system-service"
          "seccomp"
        ];
      };
    };
  };
}
