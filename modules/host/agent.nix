# The agent's join credentials, users, devices and ports. Its settings are in settings.nix.
{
  config,
  lib,
  ...
}:
let
  inherit (lib)
    head
    last
    length
    literalExpression
    mkEnableOption
    mkIf
    mkOption
    splitString
    toInt
    types
    unique
    ;
  cfg = config.services.blixard;
  inherit (cfg) settings;
  configurationRevision = config.system.configurationRevision or null;

  # The credential with which this host joins.
  credentials = lib.filter (file: file != null) [
    settings.cluster.secret_file
    settings.cluster.token_file
    settings.node.key_file
  ];
  serverNames = map (server: head (splitString "@" server)) settings.cluster.servers;

  # The fence cannot open a watchdog device that systemd itself has open.
  pid1 = config.systemd.settings.Manager or { };

  # Decided by the options and not by the manifest itself, so that a faulty VM is reported by its own assertion.
  carriesManifest = cfg.vms != null || cfg.manifestFile != null;

  port = address: last (splitString ":" address);
  own = lib.filter (server: lib.hasPrefix "${settings.node.name}@" server) settings.cluster.servers;
  inherit (settings.vms) bridge;
  bridges =
    lib.attrNames (config.networking.bridges or { })
    ++ lib.mapAttrsToList (_: device: device.netdevConfig.Name or "") (
      config.systemd.network.netdevs or { }
    );

  usesZfs = config.boot.zfs.enabled or false;
  limitsZfs = lib.any (lib.hasInfix "zfs_arc_max") (
    (config.boot.kernelParams or [ ]) ++ [ (config.boot.extraModprobeConfig or "") ]
  );
in
{
  options.services.blixard = {
    enable = mkEnableOption "the Blixard agent, which joins this host to a cluster and runs microVMs";

    openFirewall = mkOption {
      type = types.bool;
      default = false;
      description = ''
        Whether to open the TCP ports of {option}`services.blixard.settings.node.listen` and
        {option}`services.blixard.settings.relay.port` in this host's firewall. Agents communicate over the first. While
        it is closed, the hosts cannot bootstrap a cluster, and this host cannot become a server. Live migrations, and
        moves and replication of volumes, require the second. With private networks, it also opens the UDP port
        {option}`services.blixard.tunnel.port`. These ports stay open while the firewall reloads.
      '';
    };

    drainSeconds = mkOption {
      # systemd forces the reboot after 30 minutes.
      type = types.ints.between 0 1500;
      default = 300;
      description = ''
        Maximum time in seconds that a shutdown or reboot waits for this host's VMs and floating addresses to move.
        `blixard-drain.service` drains the host, and `blixard.service` uncordons it after the next boot, unless it was
        already cordoned or drained. Guests migrate live only in the first half of this time, and restart on other hosts
        afterwards. A guest with automatic failover shuts down regardless of the disruption budget once only its
        `stopTimeoutSeconds` remain, or at once if the cluster has no quorum. If the value is 0, no VM is moved, and
        those with automatic failover are killed without a guest shutdown. Servers that reboot at the same time wait for
        each other, up to this timeout, to preserve quorum.
      '';
    };

    clusterSecretFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      example = literalExpression "config.age.secrets.blixard.path";
      description = ''
        Path to the cluster secret: at least 32 bytes, for example from {command}`openssl rand -hex 32`, and identical
        on every host that has it. The file must be on the host, outside the Nix store. `blixard.service` loads it as a
        credential and does not start without it. The cluster rejects a host with a different secret. Only hosts with
        the secret can admit new hosts. If {option}`services.blixard.settings.cluster.servers` lists only this host,
        `blixard-secret.service` generates the secret in {file}`/var/lib/blixard/cluster-secret`; copy it to the hosts
        that you add.
      '';
    };

    nextClusterSecretFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      example = literalExpression "config.age.secrets.blixard-next.path";
      description = ''
        Path to the next cluster secret, during secret rotation. Once every host with
        {option}`services.blixard.clusterSecretFile` also has this file, {command}`blixard cluster rotate-secret`
        activates the new secret. `blixard.service` loads the file as a credential and does not start without it.
      '';
    };

    clusterTokenFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      example = literalExpression "config.age.secrets.blixard-token.path";
      description = ''
        Path to a join token from {command}`blixard token create`, as an alternative to
        {option}`services.blixard.clusterSecretFile`. The file must be on the host, outside the Nix store.
        `blixard.service` loads it as a credential and does not start without it. The token is used once: after the host
        has joined, the file must still exist, but its contents are ignored.
      '';
    };

    nodeKeyFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      example = literalExpression "config.age.secrets.blixard-node.path";
      description = ''
        Path to this host's private node key, from {command}`openssl genpkey -algorithm ed25519`, as an alternative to
        {option}`services.blixard.clusterSecretFile`. The file must be on the host, outside the Nix store.
        `blixard.service` loads it as a credential and does not start without it. The cluster rejects the host until
        {option}`services.blixard.nodes` declares the matching public key.
      '';
    };
  };

  config = mkIf cfg.enable {
    assertions = [
      {
        assertion = lib.elem settings.node.name serverNames || settings.node.address != null;
        message = ''
          services.blixard on ${config.networking.hostName}: the host "${settings.node.name}" is not listed in cluster.servers (${toString serverNames}), so the other hosts do not know its address.
          Set services.blixard.settings.node.address, or add "${settings.node.name}@ADDRESS:PORT" to services.blixard.settings.cluster.servers on every host.
        '';
      }
      {
        assertion = settings.node.role != "worker" || head serverNames != settings.node.name;
        message = ''
          services.blixard on ${config.networking.hostName}: the host "${settings.node.name}" is first in cluster.servers and bootstraps the cluster, so it cannot be a worker.
          Set services.blixard.settings.node.role to "auto", or put another host first in services.blixard.settings.cluster.servers on every host.
        '';
      }
      {
        assertion = unique serverNames == serverNames;
        message = ''
          services.blixard on ${config.networking.hostName}: cluster.servers lists a host twice (${toString serverNames}).
          List each server once in services.blixard.settings.cluster.servers.
        '';
      }
      {
        assertion = credentials != [ ];
        message = ''
          services.blixard on ${config.networking.hostName}: no cluster secret, join token or node key is set.
          Set services.blixard.clusterSecretFile, clusterTokenFile or nodeKeyFile to a file on the host, for example a path from agenix or sops-nix.
        '';
      }
      {
        assertion = length credentials <= 1;
        message = ''
          services.blixard on ${config.networking.hostName}: more than one join credential is set (cluster secret, join token, node key), but a host joins with exactly one.
          Set only one of services.blixard.clusterSecretFile, clusterTokenFile and nodeKeyFile.
        '';
      }
      {
        assertion = (settings.node.key_file != null) == (settings.cluster.authority != null);
        message = ''
          services.blixard on ${config.networking.hostName}: nodeKeyFile and settings.cluster.authority must be set together.
          Set both services.blixard.nodeKeyFile and services.blixard.settings.cluster.authority, or neither. To get the authority, run `blixard cluster authority` on a member.
        '';
      }
      {
        assertion = cfg.nodes ? ${settings.node.name} -> settings.node.key_file != null;
        message = ''
          services.blixard on ${config.networking.hostName}: services.blixard.nodes declares a key for "${settings.node.name}", so this host can join only with that key.
          Set services.blixard.nodeKeyFile to the private key file, or remove services.blixard.nodes.${settings.node.name}.
        '';
      }
      {
        assertion = settings.cluster.next_secret_file == null || settings.cluster.secret_file != null;
        message = ''
          services.blixard on ${config.networking.hostName}: a next cluster secret is set without a current secret.
          Also set services.blixard.clusterSecretFile. If the rotation is complete, set it to the new secret and remove nextClusterSecretFile.
        '';
      }
      {
        assertion =
          settings.fence.watchdog != pid1.WatchdogDevice or "/dev/watchdog"
          || lib.elem (pid1.RuntimeWatchdogSec or null) [
            null
            "off"
            "0"
            0
          ];
        message = ''
          services.blixard on ${config.networking.hostName}: systemd has ${settings.fence.watchdog} open, so the fence cannot open it. No VM on this host would fail over automatically.
          Set systemd.settings.Manager.RuntimeWatchdogSec to "off", or services.blixard.settings.fence.watchdog to another device or "none".
        '';
      }
    ]
    ++
      lib.mapAttrsToList
        (option: file: {
          assertion =
            file == null || !(builtins.isPath file || lib.hasPrefix "${builtins.storeDir}/" (toString file));
          message = ''
            services.blixard on ${config.networking.hostName}: ${option} (${toString file}) is in the Nix store, or would be copied there. The store is world-readable.
            Use the path of a file outside the store, written as a string, for example "/run/secrets/blixard".
          '';
        })
        {
          inherit (cfg)
            clusterSecretFile
            clusterTokenFile
            nextClusterSecretFile
            nodeKeyFile
            ;
          "settings.cluster.next_secret_file" = settings.cluster.next_secret_file;
          "settings.cluster.secret_file" = settings.cluster.secret_file;
          "settings.cluster.token_file" = settings.cluster.token_file;
          "settings.node.key_file" = settings.node.key_file;
        };

    # These settings may be intentional: a port can be forwarded, and another program can create the bridge.
    warnings =
      let
        warn =
          condition: text:
          lib.optional condition "services.blixard on ${config.networking.hostName}: ${text}";
      in
      warn (own != [ ] && port (head own) != port settings.node.listen) ''
        the other hosts reach this host at port ${port (head own)} (settings.cluster.servers), but the agent listens on port ${port settings.node.listen}.
        Set settings.node.listen to "[::]:${port (head own)}", unless the port is forwarded.
      ''
      ++ warn (bridge != null && !lib.elem bridge bridges) ''
        neither networking.bridges nor systemd.network.netdevs declares the bridge "${bridge}". VMs with a tap cannot start without it.
        Declare the bridge, or make sure that something else creates it at boot.
      ''
      ++ warn (usesZfs && !limitsZfs && settings.resources.memory_mib == null) ''
        the ZFS cache (ARC) has no limit. It can use memory that is allocated to VMs, which stalls the host.
        Limit the cache so that Blixard can account for it. For 4 GiB, set boot.kernelParams = [ "zfs.zfs_arc_max=4294967296" ];
      ''
      ++ warn (!(config.nix.daemon.enable or true)) ''
        the Nix daemon is disabled. The agent cannot write to the store itself, so it cannot check or fetch the runners of VMs.
        Set nix.daemon.enable = true.
      ''
      ++ warn ((config.services.watchdogd.enable or false) && settings.fence.watchdog != "none") ''
        services.watchdogd may have ${settings.fence.watchdog} open, and only one program can open it. In that case no VM on this host fails over automatically.
        Disable services.watchdogd, or set settings.fence.watchdog to another device.
      '';

    # Notes who has started a switch, and warns if this host's manifest will not be applied, as after a rollback.
    system.activationScripts.blixard = mkIf carriesManifest {
      deps = [ "etc" ];
      text = "${lib.getExe cfg.package} switching --config /etc/blixard/config.toml || true";
    };

    environment.systemPackages = [ cfg.package ];
    environment.etc."blixard/manifest.json" = mkIf carriesManifest {
      source = cfg.rendered.manifestFile;
    };
    # The agent records this for the VMs that a switch changes. It is in neither the manifest nor config.toml, so that a new
    # commit restarts nothing.
    environment.etc."blixard/revision" = mkIf (carriesManifest && configurationRevision != null) {
      text = configurationRevision;
    };
    services.blixard.settings.manifest = mkIf carriesManifest {
      path = lib.mkDefault "/etc/blixard/manifest.json";
    };

    # Multicast DNS, to publish VM names and to resolve them on this host. systemd-resolved ignores responses from its
    # own host.
    networking.firewall.allowedUDPPorts = lib.optional cfg.names 5353;
    services.avahi = mkIf cfg.names {
      enable = lib.mkDefault true;
      nssmdns4 = lib.mkDefault true;
    };
    networking.firewall.allowedTCPPorts = mkIf cfg.openFirewall [
      (toInt (port settings.node.listen))
    ];

    # Members of the group blixard may connect to the agent. The user blixard-vm runs the hypervisors, and blixard-task the
    # tasks.
    users.groups.blixard = { };
    users.users.blixard-vm = mkIf (settings.vms.user == "blixard-vm") {
      isSystemUser = true;
      inherit (settings.vms) group;
      extraGroups = [ "kvm" ];
      description = "Blixard's hypervisors";
    };

    users.users.blixard-task = mkIf (settings.tasks.user == "blixard-task") {
      isSystemUser = true;
      inherit (settings.tasks) group;
      description = "Blixard's tasks";
    };
    users.groups.blixard-task = mkIf (settings.tasks.group == "blixard-task") { };

    # The units create the default directory themselves.
    systemd.tmpfiles.settings."10-blixard" = mkIf (settings.node.data_dir != "/var/lib/blixard") (
      lib.genAttrs
        [
          settings.node.data_dir
          "${settings.node.data_dir}/tasks"
          "${settings.node.data_dir}/vms"
        ]
        (_: {
          d.mode = "0711";
        })
    );

    boot.kernelModules = [
      "tun"
      "tap"
      "vhost_net"
      "vhost_vsock"
    ];
  };
}
