# The agent's settings: config.toml, its options, and how it is written and checked.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib)
    filterAttrsRecursive
    literalExpression
    literalMD
    mkOption
    types
    ;
  cfg = config.services.blixard;
  format = pkgs.formats.toml { };

  label = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?";
  # The path at which the service reads a loaded credential.
  credential = file: name: if file == null then null else "/run/credentials/blixard.service/${name}";

  # A resource capacity of this host. If null, the agent detects it.
  amount =
    what: shortage:
    mkOption {
      type = types.nullOr types.ints.positive;
      default = null;
      description = ''
        ${what} that this host offers to the cluster, before {option}`services.blixard.settings.resources.reserve` is
        subtracted. If null, the agent detects it. If it exceeds the actual amount, ${shortage}.
      '';
    };
  reserved =
    what: default:
    mkOption {
      type = types.ints.unsigned;
      inherit default;
      description = ''
        ${what} reserved for the host and its agent. If this is too low, the agent can fail on a full host, and
        the host's VMs then fail over.
      '';
    };
in
{
  options.services.blixard = {
    settings = mkOption {
      default = { };
      description = ''
        Agent configuration, written to {file}`/etc/blixard/config.toml`. The system build fails if {command}`blixard
        check-config` rejects it, for example because of an unknown key.
      '';
      example = literalExpression ''
        {
          cluster.servers = [ "alpha@10.0.0.1:7420" "beta@10.0.0.2:7420" "gamma@10.0.0.3:7420" ];
          node.labels.zone = "a";
          vms.bridge = "br0";
        }
      '';
      type = types.submodule {
        freeformType = format.type;
        options = {
          node = {
            name = mkOption {
              type = types.strMatching label;
              default = lib.toLower config.networking.hostName;
              defaultText = literalExpression "lib.toLower config.networking.hostName";
              description = ''
                Name of this host in the cluster, a lower-case DNS label. A host is rejected if a member already has its
                name.
              '';
            };
            allow_volatile_data = mkOption {
              type = types.nullOr types.bool;
              default = null;
              example = true;
              description = ''
                Whether this host may keep {option}`services.blixard.settings.node.data_dir` and a generated cluster secret where
                a reboot seems to erase them. Unless it is true, the build of such a host fails, and a host whose volumes
                would be in memory offers no disk space. Set it for a disposable host, or if the directory persists in a way
                that the configuration does not show.
              '';
            };
            address = mkOption {
              type = types.nullOr (types.strMatching ".+:[0-9]{1,5}");
              default = null;
              example = "10.0.0.4:7420";
              description = ''
                Address at which other hosts reach this host, as `host:port`. Required if this host is not listed in
                {option}`services.blixard.settings.cluster.servers`. A host that is unreachable at this address cannot
                become a server.
              '';
            };
            key_file = mkOption {
              type = types.nullOr (types.strMatching "/.+");
              default = credential cfg.nodeKeyFile "node-key";
              defaultText = literalMD "the credential loaded from {option}`services.blixard.nodeKeyFile`";
              description = ''
                Path from which the agent reads this host's private node key. The agent retries joining until the
                manifest declares the matching public key.
              '';
            };
            role = mkOption {
              type = types.enum [
                "auto"
                "server"
                "worker"
              ];
              default = "auto";
              description = ''
                Role of this host. Servers replicate the cluster state and vote; workers only run VMs. With "auto", the
                host becomes a server when the cluster needs one. With "server", it is preferred as a server, and
                replicates the state even while it is not a voter. With "worker", it never becomes a server. A cluster
                survives the loss of a server only if at least three hosts can be servers.
              '';
            };
            listen = mkOption {
              type = types.strMatching ".+:[0-9]{1,5}";
              default = "[::]:7420";
              description = ''
                Address and port on which the agent listens for other hosts. It must be consistent with this host's
                address in {option}`services.blixard.settings.cluster.servers` or
                {option}`services.blixard.settings.node.address`, to which other hosts connect.
              '';
            };
            data_dir = mkOption {
              type = types.strMatching "/.+";
              default = "/var/lib/blixard";
              description = ''
                Directory for the cluster state, this host's identity and the volumes of its VMs. If it is lost, so are
                its snapshots and any volumes without a standby or a backup, and the host can rejoin only as a new
                member, with {command}`blixard node replace`.
              '';
            };
            labels = mkOption {
              type = types.attrsOf types.str;
              default = { };
              example = {
                zone = "a";
              };
              description = ''
                Labels of this host. A VM with {option}`services.blixard.vms.<name>.requires` runs only on hosts that
                have all required labels.
              '';
            };
          };
          cluster = {
            servers = mkOption {
              type = types.nonEmptyListOf (types.strMatching "${label}@.+:[0-9]{1,5}");
              example = [
                "alpha@10.0.0.1:7420"
                "beta@10.0.0.2:7420"
                "gamma@10.0.0.3:7420"
              ];
              description = ''
                Hosts through which a new host discovers the cluster, each as `name@address:port`. The list must be
                identical, including its order, on every host. The first host bootstraps the cluster once more than half
                of the listed hosts are up. Hosts with different lists do not form a cluster. Unlisted hosts must set
                {option}`services.blixard.settings.node.address`.
              '';
            };
            secret_file = mkOption {
              type = types.nullOr (types.strMatching "/.+");
              default = credential cfg.clusterSecretFile "cluster-secret";
              defaultText = literalMD "the credential loaded from {option}`services.blixard.clusterSecretFile`";
              description = ''
                Path from which the agent reads the cluster secret. The agent does not start if the file is missing.
              '';
            };
            next_secret_file = mkOption {
              type = types.nullOr (types.strMatching "/.+");
              default = credential cfg.nextClusterSecretFile "next-cluster-secret";
              defaultText = literalMD "the credential loaded from {option}`services.blixard.nextClusterSecretFile`";
              description = "Path from which the agent reads the next cluster secret during secret rotation.";
            };
            token_file = mkOption {
              type = types.nullOr (types.strMatching "/.+");
              default = credential cfg.clusterTokenFile "join-token";
              defaultText = literalMD "the credential loaded from {option}`services.blixard.clusterTokenFile`";
              description = ''
                Path from which the agent reads its join token. If the token is already used or has expired, the agent
                waits and rereads the file.
              '';
            };
            authority = mkOption {
              type = types.nullOr (types.strMatching "[0-9a-f]{32}:[0-9a-f]{64}");
              default = null;
              description = ''
                The cluster's certificate authority, as printed by {command}`blixard cluster authority` on a member.
                Hosts with {option}`services.blixard.nodeKeyFile` need it to authenticate the cluster. The host cannot
                join if the value is wrong, or outdated after {command}`blixard cluster rotate-ca`.
              '';
            };
          };
          fence = {
            watchdog = mkOption {
              type = types.either (types.enum [ "none" ]) (types.strMatching "/dev/.+");
              default = "/dev/watchdog";
              description = ''
                Watchdog device that resets this host if `blixard-fence.service` cannot suspend or kill its VMs in time,
                so that no VM keeps running here after failover. The default selects the first device that can reset the
                host and supports a timeout short enough for the cluster's lease. Hardware often cannot support the
                "fast" lease; the host then uses the kernel's software watchdog, which does not protect against kernel
                hangs. While another program, such as watchdogd ({option}`services.watchdogd.enable`), has the device
                open, this host runs no VMs with automatic failover. With "none", the host runs such VMs, but nothing
                stops them if both systemd and the fence hang. A device that cannot be disarmed (`nowayout`) resets the
                host whenever `blixard-fence.service` is stopped.
              '';
            };
            allow_virtual_hosts = mkOption {
              type = types.bool;
              default = false;
              description = ''
                Whether to run VMs with automatic failover on this host even though it is itself a virtual machine. A
                virtual machine cannot detect that it was paused, so after resuming it briefly runs VMs that have
                already started elsewhere. Enable this only if the host is never paused or migrated.
              '';
            };
            max_suspend_seconds = mkOption {
              type = types.nullOr (types.ints.between 0 86400);
              default = null;
              example = 900;
              description = ''
                How long VMs with automatic failover stay suspended after this host's lease has expired. They resume if
                the host reaches the cluster in that time and has not been fenced, and are killed otherwise. If null,
                the limit is 300 seconds. They are killed as soon as the lease expires if the limit is 0, if one of them
                uses shared storage, or if the kernel is older than 6.12. The limit does not affect when they start on
                other hosts.
              '';
            };
          };
          resources = {
            cpus = mkOption {
              type = types.nullOr types.ints.positive;
              default = null;
              description = ''
                CPUs of this host, before {option}`services.blixard.settings.resources.reserve` is subtracted. If null,
                the agent counts the machine's CPUs. An explicit number is the host's whole capacity in vCPUs, unless
                {option}`services.blixard.settings.resources.cpu_overcommit` is set as well.
              '';
            };
            cpu_overcommit = mkOption {
              type = types.nullOr (types.numbers.between 1 100);
              default = null;
              example = 1.5;
              description = ''
                Number of vCPUs that this host offers for each CPU that is not reserved; 1 disables overcommit. If null,
                the ratio is 4, or 1 if {option}`services.blixard.settings.resources.cpus` is set. A single VM never
                gets more vCPUs than the host has unreserved CPUs.
              '';
            };
            memory_mib = amount "Memory in MiB" "VMs are killed when memory runs out";
            disk_mib = amount "Disk space in MiB" "VMs cannot write when the disk is full";
            reserve = {
              cpus = reserved "CPUs" 0;
              memory_mib = reserved "Memory in MiB" 512;
              disk_mib = reserved "Disk space in MiB" 1024;
            };
          };
          tasks = {
            user = mkOption {
              type = types.str;
              default = "blixard-task";
              description = ''
                User that runs tasks in `blixard-task@.service`. It must differ from the VM user, or a task could kill
                VMs. If you change it, you must create the user yourself, or no task starts.
              '';
            };
            group = mkOption {
              type = types.str;
              default = "blixard-task";
              description = ''
                Group that runs tasks. If you change it, you must create the group yourself, or no task starts.
              '';
            };
          };
          vms = {
            user = mkOption {
              type = types.str;
              default = "blixard-vm";
              description = ''
                User that runs the hypervisors of all VMs. If you change it, you must create the user yourself, or no VM
                starts.
              '';
            };
            group = mkOption {
              type = types.str;
              default = "blixard-vm";
              description = ''
                Group that runs the hypervisors, with `kvm` as a supplementary group. Its members can read the VMs'
                directories. If you change it, you must create the group yourself, or no VM starts.
              '';
            };
            bridge = mkOption {
              type = types.nullOr (types.strMatching "[^/ ]{1,15}");
              default = null;
              example = "br0";
              description = ''
                Default bridge on this host, for VM interfaces of type "tap" that name no other bridge and are not in
                {option}`unbridgedInterfaces`. VMs with such an interface do not start until the bridge exists. If null,
                these interfaces are not bridged, and the host must route their traffic.
              '';
            };
          };
        };
      };
    };

    rendered.config = mkOption {
      type = format.type;
      internal = true;
      readOnly = true;
      description = ''
        The settings as written to config.toml. Null values are omitted, so that the agent uses its defaults. So are the
        relay's default settings.
      '';
      default =
        let
          stated = filterAttrsRecursive (_: value: value != null) cfg.settings;
        in
        removeAttrs stated (
          lib.optional (stated.relay == { port = import ../lib/relay-port.nix; }) "relay"
        );
    };
  };

  config = lib.mkIf cfg.enable {
    environment.etc."blixard/config.toml".source = cfg.check "check-config" (
      format.generate "blixard-config.toml" cfg.rendered.config
    );
  };
}
