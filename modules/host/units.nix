# The systemd units. `systemd-analyze security` scores the agent and the templates. Comments explain each remaining
# permission.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib) getExe mkIf optional;
  cfg = config.services.blixard;
  inherit (cfg.settings) fence;
  blixard = getExe cfg.package;

  confined = import ../lib/confined.nix;
  buildsViews = import ../lib/builds-views.nix;

  # System calls that a hypervisor uses to pin itself to CPUs and NUMA nodes.
  pinning = [
    "mbind"
    "sched_setaffinity"
    "set_mempolicy"
  ];

  # Settings shared by the agent and the fence. Both run as root without capabilities, and whichever starts first
  # creates the run directory.
  inRunDirectory = {
    Group = "blixard";
    CapabilityBoundingSet = "";
    UMask = "0077";
    RuntimeDirectory = "blixard";
    RuntimeDirectoryMode = "0750";
    RuntimeDirectoryPreserve = "yes";
  };

  # Only the agent starts instances, and a switch restarts neither instances nor the fence, so VMs outlive the agent.
  # Changes to these units apply at their next start, which for the fence is the next boot.
  template = {
    restartIfChanged = false;
    stopIfChanged = false;
  };

  # The agent's copy of resolv.conf, at a path that the users of VMs and tasks can reach; see
  # agent/host/src/confinement/resolver.rs.
  resolver = "-/run/blixard/resolver:/run/blixard-resolver";

  # At shutdown, these units stop only after the host has been drained.
  drained.before = [ "blixard-drain.service" ];

  # The agent looks for /dev/kvm once, and udev may load the driver later. A module that does not fit the CPU is ignored.
  kvmModules = [
    "modprobe@kvm_amd.service"
    "modprobe@kvm_intel.service"
  ];

  # systemd resolves char-watchdog when the fence starts, so the kernel's watchdog core must be loaded by then.
  watchdogModules =
    optional (fence.watchdog != "none") "modprobe@watchdog.service"
    ++ optional (fence.watchdog == "/dev/watchdog") "blixard-softdog.service";

  # These targets are reached when the host resumes.
  sleepTargets = [
    "hibernate.target"
    "hybrid-sleep.target"
    "suspend-then-hibernate.target"
    "suspend.target"
  ];

  # A VM's unit. It starts the launcher, which then executes the runner.
  instance =
    template
    // drained
    // {
      after = [
        "blixard-consoles.service"
        "blixard-relay-shutdown.service"
        "network.target"
        "systemd-modules-load.service"
      ];
      # A switch would stop an instance whose drop-in disappears. An uninstall stops the slices, and so their instances.
      unitConfig.X-StopOnRemoval = false;
      startLimitIntervalSec = 0;
      serviceConfig =
        confined
        // buildsViews {
          Type = "notify";
          NotifyAccess = "all";
          ExecStopPost = "${blixard} gate clean %i";
          Restart = "always";
          RestartSec = "2s";
          # The launcher exits with 79 if the instance must not be started or restarted on this host.
          RestartPreventExitStatus = 79;
          SuccessExitStatus = 79;
          # The agent enforces the start timeout, because it knows whether the guest passes its check.
          TimeoutStartSec = "infinity";
          # For disk metrics.
          IOAccounting = true;
          LimitNOFILE = 1048576;
          LimitMEMLOCK = "infinity";
          UMask = "0077";
          # This creates the parent too. If that were the StateDirectory and had another group, all volumes would be given to root.
          StateDirectory = "blixard/vms/.volumes";
          StateDirectoryMode = "0700";
          # A view can hide this directory only if it exists.
          RuntimeDirectory = "blixard-shares";
          RuntimeDirectoryPreserve = "yes";
          PrivateIPC = true;
          BindReadOnlyPaths = resolver;
          ReadWritePaths = [
            "-/run/blixard/vms"
            "-${cfg.settings.node.data_dir}/vms"
          ];
          # The launcher needs these to create taps and chown the working directory, before it drops privileges and
          # executes the runner. With CAP_SYS_PTRACE, it opens the host's own mounts, to keep them busy. Those of shares may
          # be in directories of other users.
          CapabilityBoundingSet = [
            "CAP_CHOWN"
            "CAP_DAC_READ_SEARCH"
            "CAP_NET_ADMIN"
            "CAP_SETGID"
            "CAP_SETUID"
            "CAP_SYS_PTRACE"
          ];
          DevicePolicy = "closed";
          DeviceAllow = [
            "/dev/kvm rw"
            "/dev/net/tun rw"
            "/dev/vhost-net rw"
            "/dev/vhost-vsock rw"
          ];
          # No MemoryDenyWriteExecute, because QEMU without KVM uses a JIT. Hypervisors sandbox themselves.
          SystemCallFilter = [
            "@system-service"
            "~@resources"
            "seccomp"
          ]
          ++ pinning;
        };
    };
in
{
  imports = [
    ./control-units.nix
    ./disk-watch.nix
  ];

  config = mkIf cfg.enable {
    systemd.services.blixard = {
      description = "Blixard agent";
      documentation = [ "man:blixard(1)" ];
      wantedBy = [ "multi-user.target" ];
      wants = [
        "network-online.target"
        "blixard-consoles.service"
        "blixard-fence.service"
      ]
      ++ kvmModules;
      after = [
        "network-online.target"
        "blixard-consoles.service"
        "blixard-fence.service"
        "dbus.service"
        "nix-daemon.socket"
      ]
      ++ kvmModules;
      # ssh is for `exec:` checks, and curl for notifications.
      path = [
        config.nix.package
        config.programs.ssh.package
        pkgs.curl
      ];
      # Only notifications use the proxy. Connections between hosts are always direct.
      environment = import ../lib/proxy.nix { inherit config lib; } // {
        # nix-store reads $HOME, and /root is inaccessible.
        HOME = "/run/blixard";
      };
      # An agent restart does not affect VMs, so a switch restarts the agent in one step. A new manifest causes only a
      # reload.
      stopIfChanged = false;
      restartTriggers = [ config.environment.etc."blixard/config.toml".source ];
      reloadTriggers = optional (cfg.manifestFile != null) cfg.rendered.manifestFile;
      startLimitIntervalSec = 0;
      # Runs as root to manage units and GC roots. Its group membership lets it assign the socket to that group.
      serviceConfig =
        confined
        // inRunDirectory
        // {
          Type = "notify";
          WatchdogSec = "15s";
          ExecStart = "${blixard} agent --config /etc/blixard/config.toml";
          ExecReload = "${pkgs.coreutils}/bin/kill -HUP $MAINPID";
          Restart = "always";
          RestartSec = "1s";
          TimeoutStopSec = "30s";
          # Only the agent receives SIGTERM, and it terminates nix-store itself. If systemd killed nix-store, the agent
          # would treat that as a store failure.
          KillMode = "mixed";
          OOMScoreAdjust = -900;
          # One or two connections per host in the cluster.
          LimitNOFILE = 65536;
          LoadCredential =
            optional (cfg.clusterSecretFile != null) "cluster-secret:${toString cfg.clusterSecretFile}"
            ++ optional (
              cfg.nextClusterSecretFile != null
            ) "next-cluster-secret:${toString cfg.nextClusterSecretFile}"
            ++ optional (cfg.clusterTokenFile != null) "join-token:${toString cfg.clusterTokenFile}"
            ++ optional (cfg.nodeKeyFile != null) "node-key:${toString cfg.nodeKeyFile}";
          # The VM user must traverse it to reach the working directories. The cluster state inside has mode 0700.
          StateDirectory = "blixard";
          StateDirectoryMode = "0711";
          # To list volumes. Their directories may still have the group kvm; see vm-files.nix.
          SupplementaryGroups = [
            cfg.settings.vms.group
            "kvm"
          ];
          # nix-store uses the Nix daemon, so only the GC roots must be writable. /run/systemd is for removing an
          # instance's resource limits (system.control) with the instance.
          ReadWritePaths = [
            "-/nix/var/nix/gcroots"
            "/run/systemd"
          ]
          ++ optional (cfg.settings.node.data_dir != "/var/lib/blixard") cfg.settings.node.data_dir;
          # vsock reaches guests without a network.
          RestrictAddressFamilies = confined.RestrictAddressFamilies ++ [ "AF_VSOCK" ];
          # Opened once, to detect KVM.
          DevicePolicy = "closed";
          DeviceAllow = [ "/dev/kvm rw" ];
          MemoryDenyWriteExecute = true;
          SystemCallFilter = [
            "@system-service"
            "~@privileged @resources"
            "@chown"
            "setpriority"
          ];
        };
    };

    # ExecStop does the work: at shutdown, systemd stops this unit before the units that it is ordered after.
    systemd.services.blixard-drain = mkIf (cfg.drainSeconds > 0) (
      template
      // {
        description = "Blixard drain before shutdown";
        wantedBy = [ "multi-user.target" ];
        after = [ "blixard.service" ];
        serviceConfig = confined // {
          Type = "oneshot";
          RemainAfterExit = true;
          ExecStop = "${blixard} going-down --config /etc/blixard/config.toml --timeout ${toString cfg.drainSeconds}s";
          TimeoutStopSec = cfg.drainSeconds + 30;
          # A soft reboot keeps /run, so the drain removes the files that mark this boot.
          ReadWritePaths = [ "-/run/blixard" ];
          CapabilityBoundingSet = "";
          PrivateDevices = true;
          SystemCallFilter = [
            "@system-service"
            "~@privileged @resources"
          ];
        };
      }
    );

    # Suspends or kills every blixard-auto@ when this host's lease expires. If the fence dies, systemd stops those units
    # and restarts the fence. It then kills any remaining processes before it serves requests, and allows no starts
    # until the cluster re-arms it.
    systemd.services.blixard-fence = template // {
      description = "Blixard fence";
      documentation = [ "man:blixard(1)" ];
      wantedBy = [ "multi-user.target" ];
      conflicts = [ "sleep.target" ];
      before = [ "sleep.target" ];
      wants = watchdogModules;
      after = watchdogModules;
      startLimitIntervalSec = 0;
      serviceConfig =
        confined
        // inRunDirectory
        // {
          Type = "notify";
          ExecStart = "${blixard} fence run --config /etc/blixard/config.toml";
          ExecStop = "${blixard} fence end --config /etc/blixard/config.toml";
          # The restart waits for the cleanup of all VMs, and the watchdog device does not. The status is ignored,
          # because the package may be a release without this command.
          ExecStopPost = "-${blixard} fence clear --config /etc/blixard/config.toml";
          Restart = "always";
          RestartSec = "100ms";
          # Applies until the fence is armed. The lease terms then determine the timeout.
          WatchdogSec = "2s";
          WatchdogSignal = "SIGKILL";
          # Leftover processes that the fence kills at startup may take arbitrarily long to exit.
          TimeoutStartSec = "infinity";
          TimeoutStopSec = "30s";
          OOMScoreAdjust = -1000;
          LimitMEMLOCK = "infinity";
          LimitRTPRIO = 1;
          RestrictRealtime = false;
          # The fence freezes and kills VMs through the cgroup of blixard-fenced.slice.
          ProtectControlGroups = false;
          PrivateNetwork = true;
          RestrictAddressFamilies = [ "AF_UNIX" ];
          # A private /tmp needs disk space, and the disk may be full.
          PrivateTmp = false;
          DevicePolicy = "closed";
          # The class includes devices whose driver is loaded after the fence has started.
          DeviceAllow = lib.optionals (fence.watchdog != "none") [
            "${fence.watchdog} rw"
            "char-watchdog rw"
          ];
          MemoryDenyWriteExecute = true;
          SystemCallFilter = [
            "@system-service"
            "~@privileged @resources"
            "@chown"
            "sched_setscheduler"
          ];
        };
    };

    # Restarts the fence after resume. Before suspend, the fence stops with all automatic VMs, because they fail over in
    # the meantime. The watchdog is disarmed until the fence is back.
    systemd.services.blixard-fence-resume = template // {
      description = "Blixard fence restart after resume";
      wantedBy = sleepTargets;
      after = sleepTargets;
      serviceConfig = {
        Type = "oneshot";
        ExecStart = "${config.systemd.package}/bin/systemctl start --no-block blixard-fence.service";
      };
    };

    # The software watchdog, for hosts without suitable hardware. The fence reports it if the module is missing.
    systemd.services.blixard-softdog = mkIf (fence.watchdog == "/dev/watchdog") (
      template
      // {
        description = "Software watchdog for the Blixard fence";
        serviceConfig = {
          Type = "oneshot";
          RemainAfterExit = true;
          ExecStart = "-${pkgs.kmod}/bin/modprobe softdog";
        };
      }
    );

    # VMs with automatic failover, which start elsewhere when their host is unreachable. They start only with the
    # fence's permission, and die with the fence. There is no ExecStop, because nothing may delay the kill. For a
    # graceful stop, blixard-stop@ shuts the guest down first.
    systemd.services."blixard-auto@" = instance // {
      description = "Blixard VM %i (automatic)";
      bindsTo = [ "blixard-fence.service" ];
      after = instance.after ++ [ "blixard-fence.service" ];
      serviceConfig = instance.serviceConfig // {
        Slice = "blixard-fenced.slice";
        ExecStart = "${blixard} gate auto %i";
        KillSignal = "SIGKILL";
        TimeoutStopSec = "30s";
      };
    };

    # Filters the taps of running VMs, reattaches them when a bridge is recreated, and sets up private networks.
    systemd.services.blixard-taps = {
      description = "Blixard network service";
      # At shutdown, the drain needs it to release floating addresses and to follow the replicas.
      before = [ "blixard-drain.service" ];
      stopIfChanged = false;
      wantedBy = [ "multi-user.target" ];
      path = [
        pkgs.conntrack-tools
        pkgs.iproute2
        pkgs.nftables
      ];
      startLimitIntervalSec = 0;
      serviceConfig =
        confined
        // inRunDirectory
        // {
          Type = "notify";
          ExecStart = toString (
            [ "${blixard} gate taps" ]
            ++ lib.optional cfg.names "--names"
            ++ lib.optional cfg.tunnel.enable "--tunnel-port ${toString cfg.tunnel.port}"
            ++ lib.mapAttrsToList (
              address: route:
              [ "--provider-address ${address}" ]
              ++ map (path: "--provider-credential ${address}:${path}") (lib.attrValues route.credentials)
            ) cfg.providerAddresses
          );
          Restart = "always";
          RestartSec = "1s";
          # CAP_NET_RAW is for announcing VMs' addresses to their neighbours.
          CapabilityBoundingSet = [
            "CAP_NET_ADMIN"
            "CAP_NET_RAW"
          ];
          # Link changes arrive over netlink.
          RestrictAddressFamilies = [
            "AF_INET"
            "AF_INET6"
            "AF_NETLINK"
            "AF_PACKET"
            "AF_UNIX"
          ];
          PrivateDevices = true;
          SystemCallFilter = [
            "@system-service"
            "~@privileged @resources"
          ];
        };
    };

    # Holds the serial consoles of all VMs. systemd's file descriptor store keeps them across a restart, but not across
    # a stop.
    systemd.services.blixard-consoles = drained // {
      stopIfChanged = false;
      description = "Serial consoles of Blixard VMs";
      wantedBy = [ "multi-user.target" ];
      startLimitIntervalSec = 0;
      serviceConfig =
        confined
        // inRunDirectory
        // {
          Type = "notify";
          ExecStart = "${blixard} gate consoles";
          Restart = "always";
          RestartSec = "100ms";
          FileDescriptorStoreMax = 4096;
          # It kills a hypervisor that outlives its guest, and reads its threads to detect a reset.
          CapabilityBoundingSet = [ "CAP_KILL" ];
          ProtectProc = "default";
          LimitNOFILE = 65536;
          # Each guest has its own limit.
          LogRateLimitIntervalSec = 0;
          OOMScoreAdjust = -900;
          RestrictAddressFamilies = [ "AF_UNIX" ];
          PrivateDevices = true;
          PrivateNetwork = true;
          SystemCallFilter = [
            "@system-service"
            "~@privileged @resources"
          ];
        };
    };

    # VMs with manual failover, which are never fenced.
    systemd.services."blixard-vm@" = instance // {
      description = "Blixard VM %i (manual)";
      serviceConfig = instance.serviceConfig // {
        Slice = "blixard-vms.slice";
        ExecStart = "${blixard} gate vm %i";
        ExecStop = "${blixard} gate stop %i";
        KillMode = "mixed";
        # The launcher extends this by the VM's stop timeout, which it enforces itself.
        TimeoutStopSec = "150s";
      };
    };

    systemd.sockets.blixard-task-output = {
      description = "Socket for the output of Blixard tasks";
      wantedBy = [ "sockets.target" ];
      listenStreams = [ "/run/blixard/task-output.sock" ];
      socketConfig = {
        Accept = true;
        MaxConnections = 4096;
        TriggerLimitIntervalSec = 0;
        SocketGroup = "blixard";
        SocketMode = "0600";
        DirectoryMode = "0750";
      };
    };

    # Writes one task's output to a file that it receives, so that the file's pages do not count as the task's memory.
    systemd.services."blixard-task-output@" =
      template
      // drained
      // {
        description = "Output of a Blixard task";
        unitConfig.CollectMode = "inactive-or-failed";
        serviceConfig = confined // {
          ExecStart = "${blixard} gate task-output";
          StandardInput = "socket";
          StandardOutput = "journal";
          CapabilityBoundingSet = "";
          # A private /tmp needs free disk space.
          PrivateTmp = false;
          SystemCallFilter = [ "@system-service" ];
        };
      };

    systemd.services."blixard-task@" =
      template
      // drained
      // {
        description = "Blixard task %i";
        after = [
          "blixard-consoles.service"
          "network.target"
        ];
        # A task has the same programs as a login shell.
        path = [ "/run/current-system/sw" ];
        serviceConfig =
          confined
          // buildsViews {
            Type = "exec";
            Slice = "blixard-tasks.slice";
            ExecStart = "${blixard} gate task %i";
            ExecStopPost = "${blixard} gate clean-task %i";
            # A task reaches the journal only through its output, so it can choose neither a priority nor a name.
            SyslogIdentifier = "%i";
            SyslogLevelPrefix = false;
            InaccessiblePaths = [ "-/run/systemd/journal" ];
            Restart = "no";
            TimeoutStopSec = "30s";
            UMask = "0077";
            StateDirectory = "blixard/tasks";
            StateDirectoryMode = "0711";
            ReadWritePaths = [
              "-/run/blixard/tasks"
            ]
            ++ optional (
              cfg.settings.node.data_dir != "/var/lib/blixard"
            ) "-${cfg.settings.node.data_dir}/tasks";
            # The launcher needs these to chown the scratch directory before it drops privileges, and to remove it
            # afterwards. CAP_SYS_PTRACE has the same use as for a VM.
            CapabilityBoundingSet = [
              "CAP_CHOWN"
              "CAP_DAC_OVERRIDE"
              "CAP_SETGID"
              "CAP_SETUID"
              "CAP_SYS_PTRACE"
            ];
            # A task may be a microVM, whose hypervisor sandboxes itself.
            DevicePolicy = "closed";
            DeviceAllow = [ "/dev/kvm rw" ];
            PrivateIPC = true;
            BindReadOnlyPaths = resolver;
            SystemCallFilter = [
              "@system-service"
              "seccomp"
            ];
          };
      };

    systemd.slices.blixard-fenced.description = "Blixard VMs with automatic failover";
    systemd.slices.blixard-vms.description = "Blixard VMs with manual failover";
    systemd.slices.blixard-tasks.description = "Blixard tasks";
  };
}
