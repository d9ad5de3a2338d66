# The relay, which copies volumes and migrating guests between hosts. It is started through its socket, and exits when it has no
# work.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib) mkOption types;
  inherit (import (pkgs.path + "/nixos/lib/utils.nix") { inherit config lib pkgs; })
    escapeSystemdExecArg
    ;
  cfg = config.services.blixard;
  inherit (cfg) settings;
  inherit (settings.relay) port;
  confined = import ../lib/confined.nix;
  path = import ../lib/unit-path.nix { inherit lib; };
  defaultPort = import ../lib/relay-port.nix;
  directory = "/run/blixard/relay";
  # A migration puts a VM on hold there, and brings its files along.
  vmFiles = "/run/blixard/vms";

  # At any other time, running guests need the relay for their writes.
  stopAtShutdown = ''
    [ "$(systemctl is-system-running)" = stopping ] || exit 0
    systemctl stop blixard-relay.socket blixard-relay.service
  '';

  conflicts = lib.filter (table: lib.hasSuffix ":${toString port}" (settings.${table}.listen or "")) [
    "node"
    "web"
    "metrics"
  ];
  conflict = ''
    services.blixard on ${config.networking.hostName}: the relay and settings.${lib.head conflicts}.listen both use port ${toString port}, so this host cannot move or replicate volumes.
    Set services.blixard.settings.relay.port to a free port.
  '';
  # A host that already uses the default port for something else must still build.
  isRequired =
    port != defaultPort
    || lib.any (vm: vm.volumes.replicas > 1 || vm.volumes.moveOnDrain) (
      lib.attrValues (lib.defaultTo { } cfg.vms)
    );

  # Replicated writes wait while the relay is down, so a switch leaves it running.
  keptBySwitch = {
    restartIfChanged = false;
    stopIfChanged = false;
  };
in
{
  options.services.blixard.settings = mkOption {
    type = types.submodule {
      options.relay = {
        port = mkOption {
          type = types.port;
          default = defaultPort;
          description = ''
            TCP port on which `blixard-relay.service` receives volumes and migrating guests from other hosts, over mutual
            TLS. It listens only while it has work. {option}`services.blixard.openFirewall` opens the port.
          '';
        };
        address = mkOption {
          type = types.nullOr (types.strMatching "[0-9A-Fa-f:.]+");
          default = null;
          example = "10.1.0.1";
          description = ''
            IP address of this host on a separate storage network. The relay listens on it, and other hosts send volumes
            and guests to it. If null, they use the address at which they reach the agent.
          '';
        };
        bandwidth_mib = mkOption {
          type = types.nullOr types.ints.positive;
          default = null;
          example = 50;
          description = ''
            Bandwidth limit of each background copy, such as a move or a resync, in MiB/s. It does not apply to a guest's
            own writes. If null, there is no limit.
          '';
        };
        migration_bandwidth_mib = mkOption {
          type = types.nullOr types.ints.positive;
          default = null;
          example = 800;
          description = ''
            Bandwidth limit of a live migration from this host, in MiB/s. If null, it is 85% of the slower host's physical
            link, or 100 if the speed of either link is unknown.
          '';
        };
        compare_interval_hours = mkOption {
          type = types.nullOr (types.ints.between 0 87600);
          default = null;
          example = 720;
          description = ''
            Interval at which this host compares the volumes of each running VM with their replica, at 16 MiB/s and for one VM
            at a time. If null, it is 168, which is one week. 0 disables the comparisons.
          '';
        };
      };
    };
  };

  config = lib.mkIf cfg.enable {
    assertions = [
      {
        assertion = port >= 1024;
        message = ''
          services.blixard on ${config.networking.hostName}: the relay has no capability to listen on port ${toString port}.
          Set services.blixard.settings.relay.port to 1024 or higher.
        '';
      }
      {
        assertion = conflicts == [ ] || !isRequired;
        message = conflict;
      }
    ];
    warnings = lib.optional (conflicts != [ ] && !isRequired) conflict;

    # In a conflict, the open port would expose the other service.
    networking.firewall.allowedTCPPorts = lib.mkIf (cfg.openFirewall && conflicts == [ ]) [ port ];

    # The drain before a shutdown may have to start the relay. systemd then neither activates a socket that is about to stop, nor
    # starts a service that is ordered against a stopping unit. So these two units are not part of the shutdown transaction, and
    # blixard-relay-shutdown.service stops them.
    systemd.sockets.blixard-relay = {
      description = "Socket of the Blixard volume relay";
      wantedBy = [ "sockets.target" ];
      after = [ "sysinit.target" ];
      before = [ "blixard.service" ];
      unitConfig.DefaultDependencies = false;
      listenStreams = [ "/run/blixard/relay.sock" ];
      socketConfig = {
        SocketGroup = "blixard";
        SocketMode = "0600";
        DirectoryMode = "0750";
        TriggerLimitIntervalSec = 0;
        # The agent writes its orders there before it first connects.
        ExecStartPost = [
          "${pkgs.coreutils}/bin/mkdir -p -m 0700 ${directory}"
          "${pkgs.coreutils}/bin/mkdir -p -m 0755 ${vmFiles}"
        ];
      };
    };

    systemd.services.blixard-relay = keptBySwitch // {
      description = "Blixard volume relay";
      requires = [ "blixard-relay.socket" ];
      after = [ "blixard-relay.socket" ];
      startLimitIntervalSec = 0;
      unitConfig.DefaultDependencies = false;
      serviceConfig = confined // {
        Type = "notify";
        ExecStart = "${lib.getExe cfg.package} relay --config /etc/blixard/config.toml";
        StandardInput = "socket";
        StandardOutput = "journal";
        Restart = "on-failure";
        RestartSec = "100ms";
        TimeoutStopSec = "30s";
        OOMScoreAdjust = -1000;
        LimitNOFILE = 65536;
        UMask = "0077";
        ReadWritePaths = map path [
          directory
          vmFiles
          settings.node.data_dir
        ];
        # Volumes and QEMU's monitor belong to the VM user.
        CapabilityBoundingSet = [
          "CAP_CHOWN"
          "CAP_DAC_OVERRIDE"
          "CAP_FOWNER"
        ];
        # It finds QEMU's monitor on the command line.
        ProtectProc = "default";
        # It looks up the route to a migration's other host. Without CAP_NET_ADMIN, it can change nothing through netlink.
        RestrictAddressFamilies = confined.RestrictAddressFamilies ++ [ "AF_NETLINK" ];
        # An image may be a link to any file system.
        ProtectHome = false;
        # A private /tmp needs free disk space.
        PrivateTmp = false;
        PrivateDevices = true;
        MemoryDenyWriteExecute = true;
        SystemCallFilter = [
          "@system-service"
          "~@privileged @resources"
          "@chown"
        ];
      };
    };

    # ExecStop does the work: after the drain, the agent and the VMs have stopped, and before the network does.
    systemd.services.blixard-relay-shutdown = keptBySwitch // {
      description = "Stop of the Blixard volume relay at shutdown";
      wantedBy = [ "multi-user.target" ];
      after = [ "network.target" ];
      before = [
        "blixard.service"
        "blixard-drain.service"
      ];
      unitConfig.RequiresMountsFor = path settings.node.data_dir;
      serviceConfig = confined // {
        Type = "oneshot";
        RemainAfterExit = true;
        ExecStop = [
          # A stop that the agent has begun ignores ordering, so nothing else waits for it.
          "-${config.systemd.package}/bin/systemctl stop --state=deactivating blixard-vm@*.service"
          "${pkgs.runtimeShell} -c ${escapeSystemdExecArg stopAtShutdown}"
        ];
        # Those units have their own timeouts.
        TimeoutStopSec = "infinity";
        CapabilityBoundingSet = "";
        PrivateTmp = false;
        PrivateDevices = true;
        RestrictAddressFamilies = [ "AF_UNIX" ];
        SystemCallFilter = [ "@system-service" ];
      };
    };
  };
}
