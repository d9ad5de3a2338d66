# The units. `systemd-analyze security` scores the agent and the templates; what each is still allowed is said beside it.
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

  # Calls by which a hypervisor confines itself.
  sandboxing = [
    "seccomp"
    "landlock_add_rule"
    "landlock_create_ruleset"
    "landlock_restrict_self"
  ];

  # Calls by which a hypervisor pins itself to CPUs and NUMA nodes.
  pinning = [
    "mbind"
    "sched_setaffinity"
    "set_mempolicy"
  ];

  # Settings that the agent and the fence share: each is root without capabilities, and makes their directory if it
  # starts first.
  inRunDirectory = {
    Group = "blixard";
    CapabilityBoundingSet = "";
    UMask = "0077";
    RuntimeDirectory = "blixard";
    RuntimeDirectoryMode = "0750";
    RuntimeDirectoryPreserve = "yes";
  };

  # Only the agent starts an instance, and a switch touches neither instances nor the fence: a VM outlives the agent.
  # Changes in these units apply from the next start on, which for the fence is the host's.
  template = {
    restartIfChanged = false;
    stopIfChanged = false;
  };

  # These units are stopped with the host only once it has been drained.
  drained.before = [ "blixard-drain.service" ];

  # Each is reached when the host has woken.
  sleepTargets = [
    "hibernate.target"
    "hybrid-sleep.target"
    "suspend-then-hibernate.target"
    "suspend.target"
  ];

  # A VM: the gate, and in its place the runner.
  instance =
    template
    // drained
    // {
      after = [
        "blixard-consoles.service"
        "network.target"
        "systemd-modules-load.service"
      ];
      startLimitIntervalSec = 0;
      serviceConfig = confined // {
        Type = "notify";
        NotifyAccess = "all";
        ExecStopPost = "${blixard} gate clean %i";
        Restart = "always";
        RestartSec = "2s";
        # 79: the gate says that this instance isn't to be started here, or not again.
        RestartPreventExitStatus = 79;
        SuccessExitStatus = 79;
        # The agent enforces the start timeout, because it knows whether the guest passes its check.
        TimeoutStartSec = "infinity";
        # For the metrics of its disks.
        IOAccounting = true;
        LimitNOFILE = 1048576;
        LimitMEMLOCK = "infinity";
        UMask = "0077";
        StateDirectory = "blixard/vms";
        StateDirectoryMode = "0711";
        ReadWritePaths = [
          "-/run/blixard/vms"
        ]
        ++ optional (cfg.settings.node.data_dir != "/var/lib/blixard") "-${cfg.settings.node.data_dir}/vms";
        # Capabilities of the gate, before it becomes an ordinary user and the runner: to make taps, to give away the
        # working directory.
        CapabilityBoundingSet = [
          "CAP_CHOWN"
          "CAP_NET_ADMIN"
          "CAP_SETGID"
          "CAP_SETUID"
        ];
        DevicePolicy = "closed";
        DeviceAllow = [
          "/dev/kvm rw"
          "/dev/net/tun rw"
          "/dev/vhost-net rw"
          "/dev/vhost-vsock rw"
        ];
        # Not MemoryDenyWriteExecute: QEMU without KVM compiles. Hypervisors sandbox themselves (seccomp, landlock).
        SystemCallFilter = [
          "@system-service"
          "~@resources"
        ]
        ++ pinning
        ++ sandboxing;
      };
    };
in
{
  imports = [ ./control-units.nix ];

  config = mkIf cfg.enable {
    systemd.services.blixard = {
      description = "Blixard agent";
      documentation = [ "https://github.com/blixard/blixard" ];
      wantedBy = [ "multi-user.target" ];
      wants = [
        "network-online.target"
        "blixard-consoles.service"
        "blixard-fence.service"
      ];
      after = [
        "network-online.target"
        "blixard-consoles.service"
        "blixard-fence.service"
        "dbus.service"
        "nix-daemon.socket"
      ];
      # ssh, for checks by a command in the guest.
      path = [
        config.nix.package
        config.programs.ssh.package
      ];
      # nix-store looks into it, and /root is hidden.
      environment.HOME = "/run/blixard";
      # VMs don't notice a restart of the agent, so a switch restarts it at once; a new manifest is only read anew.
      stopIfChanged = false;
      restartTriggers = [ config.environment.etc."blixard/config.toml".source ];
      reloadTriggers = optional (cfg.manifestFile != null) cfg.rendered.manifestFile;
      startLimitIntervalSec = 0;
      # root, for the units and the GC roots; it gives its socket to the group by being in it.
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
          # Only the agent is told to stop, and it ends nix-store itself. If systemd ended nix-store, the agent would take
          # the store for faulty.
          KillMode = "mixed";
          OOMScoreAdjust = -900;
          # A connection or two for every host of the cluster.
          LimitNOFILE = 65536;
          LoadCredential =
            optional (cfg.clusterSecretFile != null) "cluster-secret:${toString cfg.clusterSecretFile}"
            ++ optional (
              cfg.nextClusterSecretFile != null
            ) "next-cluster-secret:${toString cfg.nextClusterSecretFile}"
            ++ optional (cfg.clusterTokenFile != null) "join-token:${toString cfg.clusterTokenFile}"
            ++ optional (cfg.nodeKeyFile != null) "node-key:${toString cfg.nodeKeyFile}";
          # The hypervisors' user passes through to the working directories; the cluster's state below is 0700.
          StateDirectory = "blixard";
          StateDirectoryMode = "0711";
          # It looks which volumes there are.
          SupplementaryGroups = [ cfg.settings.vms.group ];
          # nix-store asks the daemon, so that of the store only the roots are written. /run/systemd: the limits that were
          # set on an instance are removed with it (system.control).
          ReadWritePaths = [
            "-/nix/var/nix/gcroots"
            "/run/systemd"
          ]
          ++ optional (cfg.settings.node.data_dir != "/var/lib/blixard") cfg.settings.node.data_dir;
          # The way to guests that needs no network.
          RestrictAddressFamilies = confined.RestrictAddressFamilies ++ [ "AF_VSOCK" ];
          # Opened once, to know whether this host has it.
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

    # Its ExecStop does the work: at a shutdown systemd stops this unit before those that it starts after.
    systemd.services.blixard-drain = mkIf (cfg.drainSeconds > 0) (
      template
      // {
        description = "Drain of this host before it goes down";
        wantedBy = [ "multi-user.target" ];
        after = [ "blixard.service" ];
        serviceConfig = confined // {
          Type = "oneshot";
          RemainAfterExit = true;
          ExecStop = "${blixard} going-down --config /etc/blixard/config.toml --timeout ${toString cfg.drainSeconds}s";
          TimeoutStopSec = cfg.drainSeconds + 30;
          CapabilityBoundingSet = "";
          PrivateDevices = true;
          SystemCallFilter = [
            "@system-service"
            "~@privileged @resources"
          ];
        };
      }
    );

    # Stops every blixard-auto@ when this node has no lease any more. If the fence dies, systemd stops those units, and
    # starts the fence again. It then kills all that is left before it answers anybody, and lets nothing start until the
    # cluster has armed it anew.
    systemd.services.blixard-fence = template // {
      description = "Blixard fence";
      documentation = [ "https://github.com/blixard/blixard" ];
      wantedBy = [ "multi-user.target" ];
      conflicts = [ "sleep.target" ];
      before = [ "sleep.target" ];
      wants = optional (fence.watchdog == "/dev/watchdog") "blixard-softdog.service";
      after = optional (fence.watchdog == "/dev/watchdog") "blixard-softdog.service";
      startLimitIntervalSec = 0;
      serviceConfig =
        confined
        // inRunDirectory
        // {
          Type = "notify";
          ExecStart = "${blixard} fence run --config /etc/blixard/config.toml";
          ExecStop = "${blixard} fence end --config /etc/blixard/config.toml";
          Restart = "always";
          RestartSec = "100ms";
          # Until it is armed; the terms of its lease say how long from then on.
          WatchdogSec = "2s";
          WatchdogSignal = "SIGKILL";
          # Processes that the fence found at its start may take any time to die.
          TimeoutStartSec = "infinity";
          TimeoutStopSec = "30s";
          OOMScoreAdjust = -1000;
          LimitMEMLOCK = "infinity";
          LimitRTPRIO = 1;
          RestrictRealtime = false;
          # It kills by the control group of blixard-fenced.slice.
          ProtectControlGroups = false;
          PrivateNetwork = true;
          RestrictAddressFamilies = [ "AF_UNIX" ];
          # A directory of its own below /tmp would take a disk that may be full.
          PrivateTmp = false;
          DevicePolicy = "closed";
          # Where none is named, any that resets the host will do.
          DeviceAllow =
            optional (fence.watchdog != "none") "${fence.watchdog} rw"
            ++ optional (fence.watchdog == "/dev/watchdog") "char-watchdog rw";
          MemoryDenyWriteExecute = true;
          SystemCallFilter = [
            "@system-service"
            "~@privileged @resources"
            "@chown"
            "sched_setscheduler"
          ];
        };
    };

    # Starts the fence after a sleep. It stops before the sleep, with all automatic VMs, since they start elsewhere
    # meanwhile; no watchdog counts until it is back.
    systemd.services.blixard-fence-resume = template // {
      description = "Blixard fence, after a sleep";
      wantedBy = sleepTargets;
      after = sleepTargets;
      serviceConfig = {
        Type = "oneshot";
        ExecStart = "${config.systemd.package}/bin/systemctl start --no-block blixard-fence.service";
      };
    };

    # A watchdog in the kernel, where the hardware has none that suits. Without that module the fence says so.
    systemd.services.blixard-softdog = mkIf (fence.watchdog == "/dev/watchdog") (
      template
      // {
        description = "Watchdog of the kernel's own, for the Blixard fence";
        serviceConfig = {
          Type = "oneshot";
          RemainAfterExit = true;
          ExecStart = "-${pkgs.kmod}/bin/modprobe softdog";
        };
      }
    );

    # Automatic VMs, which start elsewhere when their node isn't heard any more. The fence alone lets one start, and it
    # dies with the fence. There is no ExecStop, as nothing may keep the VM alive; a guest that is to stop in order is
    # asked by blixard-stop@ before.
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

    # Attaches the taps of running VMs again whenever a bridge was made anew.
    systemd.services.blixard-taps = {
      description = "Ports of the bridges for Blixard VMs";
      stopIfChanged = false;
      wantedBy = [ "multi-user.target" ];
      path = [ pkgs.nftables ];
      startLimitIntervalSec = 0;
      serviceConfig =
        confined
        // inRunDirectory
        // {
          Type = "notify";
          ExecStart = "${blixard} gate taps${lib.optionalString cfg.names " --names"}";
          Restart = "always";
          RestartSec = "1s";
          # It announces VMs to their neighbours.
          CapabilityBoundingSet = [
            "CAP_NET_ADMIN"
            "CAP_NET_RAW"
          ];
          # The kernel tells of links by netlink.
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

    # Has the serial consoles of all VMs. systemd keeps them while it restarts, but not while it is stopped.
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

    # Manual VMs, which no fence stops.
    systemd.services."blixard-vm@" = instance // {
      description = "Blixard VM %i (manual)";
      serviceConfig = instance.serviceConfig // {
        Slice = "blixard-vms.slice";
        ExecStart = "${blixard} gate vm %i";
        ExecStop = "${blixard} gate stop %i";
        KillMode = "mixed";
        # The gate extends this by the VM's stop timeout, which it enforces itself.
        TimeoutStopSec = "150s";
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
        # A task finds the same programs as a person who logs in.
        path = [ "/run/current-system/sw" ];
        serviceConfig = confined // {
          Type = "exec";
          Slice = "blixard-tasks.slice";
          ExecStart = "${blixard} gate task %i";
          ExecStopPost = "${blixard} gate clean-task %i";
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
          # Capabilities of the gate, before it becomes an ordinary user and after: to give away the scratch directory, to
          # remove it.
          CapabilityBoundingSet = [
            "CAP_CHOWN"
            "CAP_DAC_OVERRIDE"
            "CAP_SETGID"
            "CAP_SETUID"
          ];
          # A task may be a microVM, whose hypervisor sandboxes itself.
          DevicePolicy = "closed";
          DeviceAllow = [ "/dev/kvm rw" ];
          SystemCallFilter = [ "@system-service" ] ++ sandboxing;
        };
      };

    systemd.slices.blixard-fenced.description = "Blixard VMs that the fence stops";
    systemd.slices.blixard-vms.description = "Blixard VMs that no fence stops";
    systemd.slices.blixard-tasks.description = "Blixard tasks";
  };
}
