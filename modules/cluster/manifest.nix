# The manifest: what services.blixard.vms becomes, and where the agent finds it.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib)
    filterAttrs
    literalMD
    mapAttrs
    mkOption
    types
    ;
  cfg = config.services.blixard;

  entry = vm: {
    inherit (vm)
      system
      hypervisor
      vcpus
      memoryMiB
      diskMiB
      kvm
      requires
      restart
      notifies
      failover
      priority
      ;
    runners = map (runner: "${runner}") vm.runners;
  };
  renamedInterfaces =
    name: vm:
    lib.optionals (vm.config != null && vm.keepInterfaceNames == null) (
      map
        (interface: {
          inherit (vm) host;
          vm = name;
          declared = interface.declaredId;
          actual = interface.id;
        })
        (
          lib.filter (interface: interface.type != "user")
            (import ../guest/identity.nix { inherit lib; } name vm 0).interfaces
        )
    );
  milliseconds =
    most: what:
    mkOption {
      type = types.ints.between 1 most;
      description = "${what}, in milliseconds.";
    };
  leaseTimes = {
    leaseMs = milliseconds 600000 "Time for which a host may run VMs after it sent the last renewal that was granted";
    renewMs = milliseconds 150000 "Time between two renewals of a lease, at most a quarter of {option}`leaseMs`";
    killMs = milliseconds 600000 "Time that the fence has to stop the VMs once the lease is over";
    waitMs = milliseconds 4294967295 "Time after which other hosts start the VMs of a host that isn't heard: a little more than {option}`leaseMs` and {option}`killMs` together";
  };
  # Left out, the agent takes its own figure. Each option that came with a later feature level belongs here, null by default: a
  # manifest that doesn't use it stays what it was, also to agents that don't know it.
  optional =
    vm:
    filterAttrs (_: value: value != null) {
      uses = if vm.uses.words or [ ] == [ ] then null else vm.uses.words;
      needs = if vm.needs == [ ] then null else vm.needs;
      addresses = if vm.addresses == [ ] then null else vm.addresses;
      # The default check passes before a service that crashes soon after its start has done so.
      minHealthySeconds = lib.defaultTo (
        if vm.ready == "exec:blixard-ready" then 30 else null
      ) vm.minHealthySeconds;
      sharesStore = if vm.storeShare == null then null else true;
      inherit (vm)
        memoryOverheadMiB
        minAvailable
        hotplugMiB
        updatePolicy
        startTimeoutSeconds
        stopTimeoutSeconds
        ready
        live
        host
        ;
    };
in
{
  options.services.blixard = {
    cluster = {
      servers = mkOption {
        type = types.enum [
          1
          3
          5
        ];
        default = 3;
        description = ''
          Number of servers: the hosts that keep the cluster's state and vote. Three go on without one of them, five
          without two; each more makes every change slower. A cluster of fewer hosts has fewer servers. The number is
          part of the manifest, so it changes for all hosts at once.
        '';
      };
      lease = mkOption {
        type = types.either (types.enum [
          "fast"
          "default"
          "relaxed"
        ]) (types.submodule { options = leaseTimes; });
        default = "default";
        description = ''
          Times by which VMs with automatic failover leave a host that the cluster doesn't hear: the host stops them, and
          other hosts start them. That takes 16 seconds with "default", 9 with "fast", which suits a wired local network,
          and 50 with "relaxed", which suits networks and hosts that stall. A host that stalls for longer than its lease
          loses these VMs. Instead of a name, four times can be set; the build of the system fails if they don't fit
          together. A host goes by changed times from its next boot on.
        '';
      };
      adopt = mkOption {
        type = types.nullOr (
          types.enum [
            "first-host"
            "most-hosts"
          ]
        );
        default = null;
        example = "most-hosts";
        description = ''
          Hosts that have to carry a new manifest before the cluster runs it. With null or "first-host" the first host that
          is switched brings it. With "most-hosts" it waits until more than half of all hosts carry it, or until
          {command}`blixard manifest accept`: then a wrong configuration on one host changes nothing.
        '';
      };
      updatePolicy = mkOption {
        type = types.nullOr (types.enum (import ../lib/update-policies.nix));
        default = null;
        example = "manual";
        description = ''
          Way in which running VMs take a change, unless their own {option}`services.blixard.vms.<name>.updatePolicy` says
          otherwise. With null it is "rolling". With "live", VMs whose guests can't change while they run are restarted.
        '';
      };
      updatesPerHost = mkOption {
        type = types.nullOr (types.ints.between 1 65535);
        default = null;
        example = 1;
        description = ''
          Number of changed VMs that are restarted at a time on each host. With null it is 4. A lower number spares the hosts
          when an update of nixpkgs changes all VMs, which then takes longer.
        '';
      };
      keepTasksSeconds = mkOption {
        type = types.nullOr (types.ints.between 1 4294967295);
        default = null;
        example = 86400;
        description = "Time in seconds after which a task that is over is forgotten. With null it is a week.";
      };
      replaceServersAfterSeconds = mkOption {
        type = types.ints.between 10 4294967295;
        default = 300;
        description = ''
          Time in seconds after which a server that doesn't answer loses its place to another host, if there is one.
          The old server is a worker when it returns. With less than a reboot takes, every reboot moves a server.
        '';
      };
    };

    nodes = mkOption {
      type = types.attrsOf (
        types.submodule {
          options.publicKey = mkOption {
            # An Ed25519 key, as RFC 8410 has it written.
            type = types.strMatching "MCowBQYDK2VwAyEA[A-Za-z0-9+/]{43}=";
            example = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=";
            description = ''
              Public key of this host, as {command}`openssl pkey -pubout` prints it between BEGIN and END for the key
              in the host's {option}`services.blixard.nodeKeyFile`. A host of this name with another key is refused.
            '';
          };
        }
      );
      default = { };
      description = ''
        Hosts that join by a key of their own, by host name. Such a host can't join by the cluster secret or a token.
        The keys are part of the manifest, so declare them beside {option}`services.blixard.vms`. A key is asked for
        only when a host joins: changing or removing it here removes no member.
      '';
    };

    manifestFile = mkOption {
      type = types.nullOr types.path;
      default =
        if cfg.rendered.manifest == null then
          null
        else
          cfg.check "check-manifest" (
            (pkgs.formats.json { }).generate "blixard-manifest.json" cfg.rendered.manifest
          );
      defaultText = literalMD "the manifest of {option}`services.blixard.vms`, or null where that is null";
      description = ''
        File with the manifest that this host offers to the cluster, as {file}`/etc/blixard/manifest.json`. The build
        of the system fails if {command}`blixard check-manifest` refuses it. Set this to the result of
        `lib.mkManifest` to evaluate the VMs once for all hosts. With null this host offers none, and runs what the
        cluster's manifest says.
      '';
    };

    rendered.uses = mkOption {
      type = types.attrsOf types.attrs;
      internal = true;
      readOnly = true;
      default =
        if cfg.vms == null then
          cfg.manifestFile.uses or { }
        else
          mapAttrs (_: vm: vm.uses // { inherit (vm) host; }) (
            filterAttrs (_: vm: vm.host != null && vm.uses != { }) cfg.vms
          );
      description = "VMs that may use things of their host, by name: that host, and the things.";
    };

    rendered.renamedInterfaces = mkOption {
      type = types.listOf types.attrs;
      internal = true;
      readOnly = true;
      default =
        if cfg.vms == null then
          cfg.manifestFile.renamedInterfaces or [ ]
        else
          lib.concatLists (lib.mapAttrsToList renamedInterfaces cfg.vms);
      description = "Taps and macvtaps whose name on the host differs from the declared one, where the VM has not confirmed that.";
    };

    rendered.runners = mkOption {
      type = types.attrsOf (types.listOf types.raw);
      internal = true;
      readOnly = true;
      default =
        if cfg.vms == null then
          cfg.manifestFile.runners or { }
        else
          lib.foldlAttrs (
            runners: _: vm:
            let
              host = if vm.host == null then "" else vm.host;
            in
            runners // { ${host} = runners.${host} or [ ] ++ vm.runners; }
          ) { } cfg.vms;
      description = "The runners of VMs by the host that they are pinned to; those of all others have no name.";
    };

    rendered.manifest = mkOption {
      type = types.nullOr types.attrs;
      internal = true;
      readOnly = true;
      description = "The manifest of services.blixard.vms as data, or null if there are none.";
      default =
        if cfg.vms == null then
          null
        else
          {
            version = 1;
            inherit (cfg) nodes;
            cluster = filterAttrs (_: value: value != null) cfg.cluster;
            vms = mapAttrs (_: vm: entry vm // optional vm) cfg.vms;
          }
          // lib.optionalAttrs (cfg.networks != { }) {
            inherit (cfg.rendered) networks;
          };
    };
  };
}
