# The unit of a test copy, which a volume job starts. It is what isolates the copy; see docs/internals/backups.md.
#
# %i is INSTANCE.JOB. The paths are those of agent/host/src/trial/directory.rs.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.services.blixard;
  inherit (cfg.settings.node) data_dir;
  confined = import ../lib/confined.nix;
  path = import ../lib/unit-path.nix { inherit lib; };
  instance = config.systemd.services."blixard-vm@".serviceConfig;
in
{
  config.systemd.services."blixard-trial@" = lib.mkIf cfg.enable {
    description = "Blixard test copy %i";
    restartIfChanged = false;
    stopIfChanged = false;
    startLimitIntervalSec = 0;
    unitConfig.CollectMode = "inactive-or-failed";
    path = [
      config.programs.ssh.package
      pkgs.iproute2
    ];
    # For the store of a pinned VM, whose runner brings no daemon.
    environment.BLIXARD_VIRTIOFSD = lib.getExe pkgs.virtiofsd;
    serviceConfig =
      confined
      // import ../lib/builds-views.nix {
        Type = "notify";
        ExecStart = "${lib.getExe cfg.package} gate trial --dnsmasq ${pkgs.dnsmasq}/bin/dnsmasq %i";
        # The output is the guest's console, which must not choose a priority.
        SyslogLevelPrefix = false;
        # The sandbox itself shuts down a guest whose data is still needed.
        KillSignal = "SIGKILL";
        SuccessExitStatus = "SIGKILL";
        UMask = "0077";
        inherit (instance)
          LimitMEMLOCK
          LimitNOFILE
          PrivateIPC
          SystemCallFilter
          ;

        # systemd would continue without a namespace that the kernel refuses, so the sandbox checks that it has one.
        PrivateNetwork = true;
        RestrictAddressFamilies = confined.RestrictAddressFamilies ++ [
          "AF_NETLINK"
          "AF_PACKET"
        ];
        # Of the data directory, it sees only its own files.
        TemporaryFileSystem = path "${data_dir}:ro";
        BindPaths = ''"${lib.replaceStrings [ "%" ] [ "%%" ] data_dir}/vms/.trials/%i"'';
        ReadWritePaths = "/run/blixard/volume-jobs/%i.trial";
        InaccessiblePaths = "-/run/blixard-shares";
        DevicePolicy = "closed";
        DeviceAllow = [
          "/dev/kvm rw"
          "/dev/net/tun rw"
          "/dev/vhost-net rw"
        ];
        # For the network, its DHCP server, the guest agent's socket and the host's mounts. The runner has none of them.
        CapabilityBoundingSet = [
          "CAP_CHOWN"
          "CAP_DAC_OVERRIDE"
          "CAP_NET_ADMIN"
          "CAP_NET_BIND_SERVICE"
          "CAP_NET_RAW"
          "CAP_SETGID"
          "CAP_SETUID"
          "CAP_SYS_PTRACE"
        ];
        # It would block openat2, with which virtiofsd keeps the guest within a share.
        RestrictSUIDSGID = false;

        # Beside the slices of the VMs, which have the default weight of 100.
        Slice = "blixard.slice";
        CPUWeight = 20;
        IOWeight = 20;
        IOSchedulingClass = "best-effort";
        IOSchedulingPriority = 7;
        OOMScoreAdjust = 1000;
        # The job reports a killed hypervisor.
        OOMPolicy = "continue";
      };
  };
}
