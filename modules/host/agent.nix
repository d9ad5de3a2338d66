# The agent: how it joins, and the users, devices and ports that it needs. Its settings are in settings.nix.
{
  config,
  lib,
  options,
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

  # The credential by which this node joins.
  credentials = lib.filter (file: file != null) [
    settings.cluster.secret_file
    settings.cluster.token_file
    settings.node.key_file
  ];
  serverNames = map (server: head (splitString "@" server)) settings.cluster.servers;

  # The fence can't open a watchdog device that systemd itself has open.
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

  # Options of the manifest's content that a person has set, and those that this host would ignore.
  isStated = import ../lib/is-stated.nix { inherit lib; };
  ofManifest = {
    inherit (options.services.blixard) networks nodes;
  }
  // lib.mapAttrs' (name: lib.nameValuePair "cluster.${name}") options.services.blixard.cluster;
  stated =
    lib.attrNames (lib.filterAttrs (_: isStated) ofManifest) ++ lib.optional (cfg.vms != null) "vms";
  hasFile = isStated options.services.blixard.manifestFile && cfg.manifestFile != null;
  ignored = lib.optionals (hasFile || cfg.vms == null) stated;
in
{
  options.services.blixard = {
    enable = mkEnableOption "the Blixard agent, by which this host joins a cluster and runs its microVMs";

    openFirewall = mkOption {
      type = types.bool;
      default = false;
      description = ''
        Whether to open the TCP port of {option}`services.blixard.settings.node.listen` in this host's firewall. The
        agents of all hosts talk to each other on it. While it is closed, the hosts can't found a cluster, and this
        host never becomes a server.
      '';
    };

    drainSeconds = mkOption {
      # systemd itself reboots by force after half an hour.
      type = types.ints.between 0 1500;
      default = 300;
      description = ''
        Time in seconds that a shutdown or reboot of this host waits at most until its VMs run on other hosts.
        `blixard-drain.service` moves them; `blixard.service` lets the host be used again after the boot. VMs that are
        still here when the time is over are stopped with the host. With 0, or while there is no quorum, nothing is
        moved, and all VMs are stopped at once. Servers that are told to reboot at the same time wait for each other within
        this time, so that the cluster goes on.
      '';
    };

    clusterSecretFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      example = literalExpression "config.age.secrets.blixard.path";
      description = ''
        Path of a file with the cluster secret: 32 bytes or more, the same on every host that has it, for example from
        {command}`openssl rand -hex 32`. The file is on the host and outside the Nix store; `blixard.service` gets it
        as a credential, and doesn't start without it. A host with another secret is refused by the cluster. Only
        hosts with the secret can let others in. Where {option}`services.blixard.settings.cluster.servers` names this
        host alone, `blixard-secret.service` makes the secret in {file}`/var/lib/blixard/cluster-secret`: copy it to the
        hosts that are to join.
      '';
    };

    nextClusterSecretFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      example = literalExpression "config.age.secrets.blixard-next.path";
      description = ''
        Path of a file with the next cluster secret, while the secret is being rotated. Once all hosts that have
        {option}`services.blixard.clusterSecretFile` have this file, too, {command}`blixard cluster rotate-secret`
        puts the next secret in force. `blixard.service` gets the file as a credential, and doesn't start without it.
      '';
    };

    clusterTokenFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      example = literalExpression "config.age.secrets.blixard-token.path";
      description = ''
        Path of a file with a token from {command}`blixard token create`, by which this host joins instead of by
        {option}`services.blixard.clusterSecretFile`. The file is on the host and outside the Nix store.
        `blixard.service` gets it as a credential, and doesn't start without it. The token is used once: after this
        host has joined, the file has to be there, but its contents don't matter.
      '';
    };

    nodeKeyFile = mkOption {
      type = types.nullOr types.path;
      default = null;
      example = literalExpression "config.age.secrets.blixard-node.path";
      description = ''
        Path of a file with a private key of this host alone, from {command}`openssl genpkey -algorithm ed25519`, by
        which it joins instead of by {option}`services.blixard.clusterSecretFile`. The file is on the host and outside
        the Nix store. `blixard.service` gets it as a credential, and doesn't start without it. The cluster refuses
        the host until {option}`services.blixard.nodes` declares the public key that belongs to it.
      '';
    };
  };

  config = mkIf cfg.enable {
    assertions = [
      {
        assertion = lib.elem settings.node.name serverNames || settings.node.address != null;
        message = ''
          services.blixard on ${config.networking.hostName}: the node "${settings.node.name}" is none of cluster.servers (${toString serverNames}), so the others don't know where it is.
          Set services.blixard.settings.node.address, or add "${settings.node.name}@ADDRESS:PORT" to services.blixard.settings.cluster.servers on every host.
        '';
      }
      {
        assertion = ignored == [ ];
        message = ''
          services.blixard on ${config.networking.hostName}: ${lib.concatStringsSep ", " ignored} would be ignored, as this host ${
            if hasFile then
              "carries a manifest that is made elsewhere"
            else
              "declares no VMs, and so carries no manifest"
          }.
          ${
            if hasFile then
              "Set them in the modules that manifestFile is made of (lib.mkManifest), or leave manifestFile out."
            else
              "Set services.blixard.vms, too, if only to { }, or set them on the hosts that declare the VMs."
          }
        '';
      }
      {
        assertion = settings.node.role != "worker" || head serverNames != settings.node.name;
        message = ''
          services.blixard on ${config.networking.hostName}: the node "${settings.node.name}" is first in cluster.servers, and so founds the cluster: it can't be a worker.
          Set services.blixard.settings.node.role to "auto", or put another host first in services.blixard.settings.cluster.servers on every host.
        '';
      }
      {
        assertion = unique serverNames == serverNames;
        message = ''
          services.blixard on ${config.networking.hostName}: cluster.servers names a node twice (${toString serverNames}).
          Give every server one entry in services.blixard.settings.cluster.servers.
        '';
      }
      {
        assertion = credentials != [ ];
        message = ''
          services.blixard on ${config.networking.hostName}: there is neither a cluster secret nor a join token nor a key of the node's own.
          Set services.blixard.clusterSecretFile, clusterTokenFile or nodeKeyFile to a file on the host, for example a path from agenix or sops-nix.
        '';
      }
      {
        assertion = length credentials <= 1;
        message = ''
          services.blixard on ${config.networking.hostName}: there is more than one of a cluster secret, a join token and a key of the node's own, and a node joins by one.
          Set one of services.blixard.clusterSecretFile, clusterTokenFile and nodeKeyFile, and leave the others out.
        '';
      }
      {
        assertion = (settings.node.key_file != null) == (settings.cluster.authority != null);
        message = ''
          services.blixard on ${config.networking.hostName}: a node with a key of its own, and no other, knows the cluster by settings.cluster.authority.
          Set services.blixard.nodeKeyFile, and services.blixard.settings.cluster.authority to what `blixard cluster authority` prints on a member, or neither.
        '';
      }
      {
        assertion = cfg.nodes ? ${settings.node.name} -> settings.node.key_file != null;
        message = ''
          services.blixard on ${config.networking.hostName}: services.blixard.nodes declares a key for "${settings.node.name}", which joins by that alone.
          Set services.blixard.nodeKeyFile to the key's file, or remove services.blixard.nodes.${settings.node.name}.
        '';
      }
      {
        assertion = settings.cluster.next_secret_file == null || settings.cluster.secret_file != null;
        message = ''
          services.blixard on ${config.networking.hostName}: there is a next cluster secret and no current one.
          Set services.blixard.clusterSecretFile, too, or, where that was rotated, to the next one alone.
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
          services.blixard on ${config.networking.hostName}: systemd has ${settings.fence.watchdog} open, so the fence can't, and no VM here would start elsewhere by itself.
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
            services.blixard on ${config.networking.hostName}: ${option} (${toString file}) is in the Nix store, which everybody on the host can read, or would be copied there.
            Give the path of a file outside of it as a string, for example "/run/secrets/blixard".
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

    # Settings that may be meant: a port can be forwarded, and another program can make the bridge.
    warnings =
      let
        warn =
          condition: text:
          lib.optional condition "services.blixard on ${config.networking.hostName}: ${text}";
      in
      warn (own != [ ] && port (head own) != port settings.node.listen) ''
        the other hosts reach this one at port ${port (head own)} (settings.cluster.servers), and it listens on port ${port settings.node.listen}.
        Set settings.node.listen to "[::]:${port (head own)}", unless the port is forwarded.
      ''
      ++ warn (bridge != null && !lib.elem bridge bridges) ''
        neither networking.bridges nor systemd.network.netdevs declares the bridge "${bridge}", and no VM with a tap starts without it.
        Declare it, or make sure that something else makes it at boot.
      ''
      ++ warn (usesZfs && !limitsZfs && settings.resources.memory_mib == null) ''
        it has ZFS, whose cache may take memory that VMs are promised: then the host stands still.
        Limit the cache, and it counts as taken, for example to 4 GiB: boot.kernelParams = [ "zfs.zfs_arc_max=4294967296" ];
      ''
      ++ warn ((config.services.watchdogd.enable or false) && settings.fence.watchdog != "none") ''
        services.watchdogd may have ${settings.fence.watchdog} open, which only one program can. Then no VM here starts elsewhere by itself.
        Disable services.watchdogd, or set settings.fence.watchdog to another device.
      '';

    # A switch to an earlier configuration may change nothing in the cluster, and its person is told.
    system.activationScripts.blixard = mkIf carriesManifest {
      deps = [ "etc" ];
      text = "${lib.getExe cfg.package} switching --config /etc/blixard/config.toml || true";
    };

    environment.systemPackages = [ cfg.package ];
    environment.etc."blixard/manifest.json" = mkIf carriesManifest {
      source = cfg.rendered.manifestFile;
    };
    services.blixard.settings.manifest = mkIf carriesManifest {
      path = lib.mkDefault "/etc/blixard/manifest.json";
    };

    # Multicast DNS: to tell names, and to find them on this host. systemd-resolved doesn't hear its own host.
    networking.firewall.allowedUDPPorts = lib.optional cfg.names 5353;
    services.avahi = mkIf cfg.names {
      enable = lib.mkDefault true;
      nssmdns4 = lib.mkDefault true;
    };
    networking.firewall.allowedTCPPorts = mkIf cfg.openFirewall [
      (toInt (port settings.node.listen))
    ];

    # Members of the group blixard may talk to the agent. The user blixard-vm runs the hypervisors, and blixard-task the
    # tasks.
    users.groups.blixard = { };
    users.users.blixard-vm = mkIf (settings.vms.user == "blixard-vm") {
      isSystemUser = true;
      inherit (settings.vms) group;
      description = "Blixard's hypervisors";
    };

    users.users.blixard-task = mkIf (settings.tasks.user == "blixard-task") {
      isSystemUser = true;
      inherit (settings.tasks) group;
      description = "Blixard's tasks";
    };
    users.groups.blixard-task = mkIf (settings.tasks.group == "blixard-task") { };

    # The default is made by the units themselves.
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
