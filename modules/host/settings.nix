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
  # The path at which the service reads a file that is loaded as its credential.
  credential = file: name: if file == null then null else "/run/credentials/blixard.service/${name}";

  # An amount of this machine; null means that the agent reads it from the machine.
  amount =
    what: shortage:
    mkOption {
      type = types.nullOr types.ints.positive;
      default = null;
      description = ''
        ${what} that this host offers to the cluster, before {option}`services.blixard.settings.resources.reserve` is
        taken off. With null it is what the machine has. With more than that, ${shortage}.
      '';
    };
  reserved =
    what: default:
    mkOption {
      type = types.ints.unsigned;
      inherit default;
      description = ''
        ${what} that the host keeps for itself and its agent. With too little, the agent of a full host can fail, and
        the host's VMs move to other hosts.
      '';
    };
in
{
  options.services.blixard = {
    settings = mkOption {
      default = { };
      description = ''
        Configuration of the agent, {file}`/etc/blixard/config.toml`. The build of the system fails if
        {command}`blixard check-config` refuses it, for example because of an unknown key.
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
                Name of this host in the cluster, a DNS label in lower case. A host whose name a member already has is refused.
              '';
            };
            address = mkOption {
              type = types.nullOr (types.strMatching ".+:[0-9]{1,5}");
              default = null;
              example = "10.0.0.4:7420";
              description = ''
                Address and port at which the other hosts reach this one, as `host:port`. It is needed where this host
                isn't listed in {option}`services.blixard.settings.cluster.servers`. A host that the others can't
                reach there never becomes a server.
              '';
            };
            key_file = mkOption {
              type = types.nullOr (types.strMatching "/.+");
              default = credential cfg.nodeKeyFile "node-key";
              defaultText = literalMD "the credential made of {option}`services.blixard.nodeKeyFile`";
              description = ''
                Path at which the agent reads this host's own private key. Until the manifest declares the public key
                that belongs to it, the agent waits and asks again.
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
                Role that this host may have. Servers keep the cluster's state and vote; workers only run VMs. "auto":
                a server where the cluster needs one. "server": preferred as a server, with a copy of the state even
                while it has no vote. "worker": never a server. A cluster survives the loss of a server only if three
                hosts may be servers.
              '';
            };
            listen = mkOption {
              type = types.strMatching ".+:[0-9]{1,5}";
              default = "[::]:7420";
              description = ''
                Address and port on which the agent listens for other hosts. They connect to the address that
                {option}`services.blixard.settings.cluster.servers` or
                {option}`services.blixard.settings.node.address` gives for this host, so the two have to fit.
              '';
            };
            data_dir = mkOption {
              type = types.strMatching "/.+";
              default = "/var/lib/blixard";
              description = ''
                Directory with the cluster's state, this host's identity and the volumes of its VMs. If it is lost,
                the VMs have lost their data, and the host can only return as a new one, with {command}`blixard node
                replace`.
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
                have the labels named there.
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
                Hosts through which a new host finds the cluster, each as `name@address:port`. The list must be the
                same, in the same order, on every host: the first host in it founds the cluster, once more than half
                of the list is up. Hosts whose lists differ don't found one together. Hosts that aren't listed set
                {option}`services.blixard.settings.node.address`.
              '';
            };
            secret_file = mkOption {
              type = types.nullOr (types.strMatching "/.+");
              default = credential cfg.clusterSecretFile "cluster-secret";
              defaultText = literalMD "the credential made of {option}`services.blixard.clusterSecretFile`";
              description = ''
                Path at which the agent reads the cluster secret. The agent doesn't start if the file is missing.
              '';
            };
            next_secret_file = mkOption {
              type = types.nullOr (types.strMatching "/.+");
              default = credential cfg.nextClusterSecretFile "next-cluster-secret";
              defaultText = literalMD "the credential made of {option}`services.blixard.nextClusterSecretFile`";
              description = ''
                Path at which the agent reads the next cluster secret, while the secret is being rotated.
              '';
            };
            token_file = mkOption {
              type = types.nullOr (types.strMatching "/.+");
              default = credential cfg.clusterTokenFile "join-token";
              defaultText = literalMD "the credential made of {option}`services.blixard.clusterTokenFile`";
              description = ''
                Path at which the agent reads its join token. With a token that was used or has expired, the agent
                waits, and reads the file again.
              '';
            };
            authority = mkOption {
              type = types.nullOr (types.strMatching "[0-9a-f]{32}:[0-9a-f]{64}");
              default = null;
              description = ''
                Certificate authority of the cluster, as {command}`blixard cluster authority` prints it on a member.
                Hosts with {option}`services.blixard.nodeKeyFile` need it to recognise the cluster. With a wrong
                value, or an old one after {command}`blixard cluster rotate-ca`, the host never joins.
              '';
            };
          };
          fence = {
            watchdog = mkOption {
              type = types.either (types.enum [ "none" ]) (types.strMatching "/dev/.+");
              default = "/dev/watchdog";
              description = ''
                Watchdog device that resets this host if `blixard-fence.service` hangs, so that no VM runs here after
                it has started on another host. By default it is the first device that resets hosts and can count as
                few seconds as the cluster's lease demands. Hardware often can't with the lease "fast"; then the host
                has the kernel's software watchdog, which doesn't help where the kernel itself hangs. While another
                program has the device open, such as {option}`services.watchdogd.enable`, this host runs no VMs with
                automatic failover. With "none" the host runs them, but nothing stops them if systemd and the fence
                both hang. A device that can't be stopped (`nowayout`) resets the host whenever
                `blixard-fence.service` is stopped.
              '';
            };
            allow_virtual_hosts = mkOption {
              type = types.bool;
              default = false;
              description = ''
                Whether VMs with automatic failover may run on this host although it is itself a virtual machine. A
                virtual machine that is paused doesn't notice it: when it goes on, it runs for a moment VMs that have
                started elsewhere. Set this only where the host is never paused or migrated.
              '';
            };
          };
          resources = {
            cpus = mkOption {
              type = types.nullOr types.ints.positive;
              default = null;
              description = ''
                CPUs of this host, before {option}`services.blixard.settings.resources.reserve` is subtracted. With null
                the agent counts the machine's CPUs. An explicit number is the host's whole capacity in vCPUs, unless
                {option}`services.blixard.settings.resources.cpu_overcommit` is set as well.
              '';
            };
            cpu_overcommit = mkOption {
              type = types.nullOr (types.numbers.between 1 100);
              default = null;
              example = 1.5;
              description = ''
                Number of vCPUs that this host offers for each CPU that is not reserved; 1 disables overcommit. With null
                the ratio is 4, or 1 if {option}`services.blixard.settings.resources.cpus` is set. A single VM never gets
                more vCPUs than the host has unreserved CPUs. Takes effect once the cluster is at feature level 7.
              '';
            };
            memory_mib = amount "Memory in MiB" "VMs end when the memory runs out";
            disk_mib = amount "Disk space in MiB" "VMs can't write when the disk is full";
            reserve = {
              cpus = reserved "Processors" 0;
              memory_mib = reserved "Memory in MiB" 512;
              disk_mib = reserved "Disk space in MiB" 1024;
            };
          };
          tasks = {
            user = mkOption {
              type = types.str;
              default = "blixard-task";
              description = ''
                User that runs tasks, in `blixard-task@.service`. It can't be the user of the VMs, whose processes a task
                could then end. Declare any other user than the default yourself, or no task starts.
              '';
            };
            group = mkOption {
              type = types.str;
              default = "blixard-task";
              description = ''
                Group that runs tasks. Declare any other group than the default yourself, or no task starts.
              '';
            };
          };
          vms = {
            user = mkOption {
              type = types.str;
              default = "blixard-vm";
              description = ''
                User that runs the hypervisors of all VMs. Declare any other user than the default yourself, or no VM starts.
              '';
            };
            group = mkOption {
              type = types.str;
              default = "kvm";
              description = ''
                Group that runs the hypervisors; the group `kvm` is added to it. Declare any other group than the default
                yourself, or no VM starts.
              '';
            };
            bridge = mkOption {
              type = types.nullOr (types.strMatching "[^/ ]{1,15}");
              default = null;
              example = "br0";
              description = ''
                Bridge on this host to which the VMs' network interfaces are attached. VMs with an interface of type
                "tap" don't start while the bridge doesn't exist. With null the interfaces are attached to no bridge,
                and the host has to route their traffic itself.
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
      description = "The settings as they are written: those that are null are left to the agent.";
      default = filterAttrsRecursive (_: value: value != null) cfg.settings;
    };
  };

  config = lib.mkIf cfg.enable {
    environment.etc."blixard/config.toml".source = cfg.check "check-config" (
      format.generate "blixard-config.toml" cfg.rendered.config
    );
  };
}
