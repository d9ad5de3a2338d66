# Cluster-wide options, and the manifest that is generated from services.blixard.vms.
{
  config,
  lib,
  options,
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
  eachVm = import ../lib/each-vm.nix cfg;
  inherit (cfg) summaries;

  entry = vm: {
    inherit (vm)
      system
      hypervisor
      vcpus
      memoryMiB
      kvm
      requires
      restart
      notifies
      failover
      priority
      ;
    runners = map (runner: "${runner}") vm.runners;
  };
  interfaces =
    vm:
    map (interface: {
      inherit (interface) id type;
      inherit (vm) host;
    }) (lib.concatLists vm.interfaces);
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
  imageChecks = lib.concatMap (part: part.imageChecks) (lib.attrValues cfg.parts);
  # A copy of the file that builds only if all images are usable.
  withImageChecks =
    file:
    if imageChecks == [ ] then
      file
    else
      pkgs.runCommand file.name { inherit imageChecks; } "cp ${file} $out";
  milliseconds =
    most: what:
    mkOption {
      type = types.ints.between 1 most;
      description = "${what}, in milliseconds.";
    };
  leaseTimes = {
    leaseMs = milliseconds 600000 "Lease duration, counted from when the host sent its last granted renewal";
    renewMs = milliseconds 150000 "Interval between lease renewals, at most a quarter of {option}`leaseMs`";
    killMs = milliseconds 600000 "Time that the fence has to stop the VMs after the lease expires";
    waitMs = milliseconds 4294967295 "Minimum time after which other hosts start the VMs of an unreachable host, slightly more than {option}`leaseMs` plus {option}`killMs`";
  };
  # Returns null if no attribute remains.
  withoutNulls =
    attributes:
    let
      stated = filterAttrs (_: value: value != null) attributes;
    in
    if stated == { } then null else stated;
  scheduling = withoutNulls (
    filterAttrs (
      name: value: value != options.services.blixard.scheduling.${name}.default
    ) cfg.scheduling
  );
  settings =
    vm:
    filterAttrs (_: value: value != null) (
      builtins.intersectAttrs (import ./vm-settings.nix { inherit lib; }) vm
    );
  # The fields that are computed. As for the settings, the agent uses its own default for one that is null.
  optional =
    vm:
    filterAttrs (_: value: value != null) {
      uses = if vm.uses.words or [ ] == [ ] then null else vm.uses.words;
      needs = if vm.needs == [ ] then null else vm.needs;
      addresses = if vm.addresses == [ ] then null else vm.addresses;
      # These checks pass before a service that crashes soon after its start has done so.
      minHealthySeconds = lib.defaultTo (
        if vm.ready == "exec:blixard-ready" || vm.image != null && vm.ready == "exec:true" then 30 else null
      ) vm.minHealthySeconds;
      checks = withoutNulls (mapAttrs (_: withoutNulls) vm.checks);
      volumes = withoutNulls vm.volumePolicy;
      migration = withoutNulls vm.migrationPolicy;
      placement = withoutNulls vm.placementRules;
      # `blixard check-manifest` refuses a prebuilt runner that creates an image, unless the size is stated.
      diskMiB = if vm.stated.runners && !vm.stated.diskMiB then null else vm.diskMiB;
      restorePoints =
        if vm.restorePoints == true then
          { }
        else if vm.restorePoints == false then
          {
            hourly = 0;
            daily = 0;
          }
        else
          vm.restorePoints;
      rootVolume = if vm.hasRootVolume then true else null;
      guestModule = if vm.hasPrivateLogin || vm.ready == "exec:blixard-ready" then true else null;
      sharesStore = if vm.storeShare == null then null else true;
      inherit (vm)
        memoryOverheadMiB
        hotplugMiB
        ready
        live
        host
        ;
    };

  partOf = name: vm: {
    entry = entry vm // optional vm // settings vm;
    summary = {
      inherit (vm)
        host
        needs
        replicas
        uses
        ;
      addressedNetworks = vm.addresses;
      privateNetworks = vm.network;
      isBridged = lib.elem "default" (import ../lib/lans.nix { inherit lib; } vm);
      renamedInterfaces = renamedInterfaces name vm;
    };
  };
  withoutEmpty = filterAttrs (_: value: value != { });
in
{
  config.services.blixard.ownParts = eachVm partOf;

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
          Number of servers, the hosts that replicate the cluster state and vote. Three servers tolerate one failure,
          and five tolerate two. More servers make every change slower. A cluster with fewer hosts has fewer servers.
          Automatic failover requires at least three. The number is part of the manifest, so it changes for all hosts at
          once.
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
          Lease timing for automatic failover. An unreachable host fences its VMs, and other hosts then start them.
          Failover takes 18 seconds with "default", 10 with "fast" (for wired local networks), and 54 with "relaxed" (for
          networks and hosts that stall). A host that stalls for longer than its lease suspends these VMs. Instead of a
          preset, you can set the four durations; the system build fails if they are inconsistent. A change takes effect
          on each host at its next boot.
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
          Which hosts must declare a new manifest before the cluster applies it. With null or "first-host", it is
          applied when the first host is switched. With "most-hosts", it stays pending until more than half of all hosts
          declare it, or until you run {command}`blixard manifest accept`, so a misconfiguration on one host has no
          effect. The same then holds for switching back to an earlier manifest, which otherwise waits for most hosts only
          if it changes or removes a VM with data.
        '';
      };
      updatePolicy = mkOption {
        type = types.nullOr (types.enum (import ../lib/update-policies.nix));
        default = null;
        example = "manual";
        description = ''
          Default update policy for VMs that do not set {option}`services.blixard.vms.<name>.updatePolicy`. If null, it
          is "rolling". With "live", VMs that do not support live updates are restarted.
        '';
      };
      updatesPerHost = mkOption {
        type = types.nullOr (types.ints.between 1 65535);
        default = null;
        example = 1;
        description = ''
          Maximum number of VMs that an update restarts, or a drain stops, concurrently on each host. If null, it is 4.
          A lower number reduces host load when a nixpkgs update changes all VMs, but rollouts and drains take longer.
        '';
      };
      keepTasksSeconds = mkOption {
        type = types.nullOr (types.ints.between 1 4294967295);
        default = null;
        example = 86400;
        description = "Retention time of finished tasks, in seconds. If null, it is one week.";
      };
      replaceServersAfterSeconds = mkOption {
        type = types.ints.between 10 4294967295;
        default = 300;
        description = ''
          Time in seconds after which an unreachable server is replaced by another host, if one is available. The old
          server returns as a worker. If this is shorter than a reboot, every reboot replaces a server.
        '';
      };
    };

    nodes = mkOption {
      type = types.attrsOf (
        types.submodule {
          options.publicKey = mkOption {
            # An Ed25519 key, encoded as in RFC 8410.
            type = types.strMatching "MCowBQYDK2VwAyEA[A-Za-z0-9+/]{43}=";
            example = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=";
            description = ''
              Public key of the host: the text between the BEGIN and END lines that {command}`openssl pkey -pubout`
              prints for the host's {option}`services.blixard.nodeKeyFile`. A host with this name and a different key is
              rejected.
            '';
          };
        }
      );
      default = { };
      description = ''
        Hosts that join with a node key, by host name. These hosts cannot join with the cluster secret or a token. The
        keys are part of the manifest, so declare them alongside {option}`services.blixard.vms`. A key is checked only
        when a host joins: changing or removing it here does not remove a member.
      '';
    };

    manifestFile = mkOption {
      type = types.nullOr types.path;
      default =
        if cfg.rendered.manifest == null then
          null
        else
          cfg.check "check-manifest" (
            withImageChecks ((pkgs.formats.json { }).generate "blixard-manifest.json" cfg.rendered.manifest)
          );
      defaultText = literalMD "the manifest of {option}`services.blixard.vms`, or null if that is null";
      description = ''
        Manifest that this host submits to the cluster, installed as {file}`/etc/blixard/manifest.json`. The system
        build fails if {command}`blixard check-manifest` rejects it. Set this to the result of `lib.mkManifest` to
        evaluate the VMs once for all hosts. If null, this host submits no manifest and follows the cluster's current
        manifest.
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
            filterAttrs (_: vm: vm.host != null && vm.uses != { }) summaries
          );
      description = "The host and the host resources of each pinned VM, by VM name.";
    };

    rendered.needs = mkOption {
      type = types.listOf types.str;
      internal = true;
      readOnly = true;
      default =
        if cfg.vms == null then
          cfg.manifestFile.needs or [ ]
        else
          lib.concatMap (vm: vm.needs) (lib.attrValues summaries);
      description = "What the VMs require of a host.";
    };

    rendered.bridgedVms = mkOption {
      type = types.listOf types.str;
      internal = true;
      readOnly = true;
      default =
        if cfg.vms == null then
          cfg.manifestFile.bridgedVms or [ ]
        else
          lib.attrNames (filterAttrs (_: vm: vm.isBridged) summaries);
      description = "The VMs that have a tap on their host's default bridge.";
    };

    rendered.interfaces = mkOption {
      type = types.listOf types.attrs;
      internal = true;
      readOnly = true;
      default =
        if cfg.vms == null then
          cfg.manifestFile.interfaces or [ ]
        else
          lib.concatMap interfaces (lib.attrValues summaries);
      description = "Each instance's interfaces: their type, their name on the host, and the host that the VM is pinned to.";
    };

    rendered.renamedInterfaces = mkOption {
      type = types.listOf types.attrs;
      internal = true;
      readOnly = true;
      default =
        if cfg.vms == null then
          cfg.manifestFile.renamedInterfaces or [ ]
        else
          lib.concatMap (vm: vm.renamedInterfaces) (lib.attrValues summaries);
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
            runners: _: part:
            let
              host = lib.defaultTo "" part.summary.host;
            in
            runners // { ${host} = runners.${host} or [ ] ++ part.entry.runners; }
          ) { } cfg.parts;
      description = ''
        Runners by the host that their VM is pinned to. Runners of unpinned VMs are under the empty name.
      '';
    };

    rendered.clusterSettings = mkOption {
      type = types.attrs;
      internal = true;
      readOnly = true;
      description = "The attributes of the manifest that depend on no VM.";
      default = {
        version = 1;
        inherit (cfg) nodes;
        cluster = filterAttrs (_: value: value != null) (cfg.cluster // { inherit scheduling; });
      }
      // withoutEmpty {
        inherit (cfg.rendered) antiSpoofing networks privateNetworks;
        defaultDeny = filterAttrs (_: lib.id) cfg.defaultDeny;
      };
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
          cfg.rendered.clusterSettings
          // cfg.rendered.firewalls
          // withoutEmpty { inherit (cfg.rendered) services; }
          // {
            vms = mapAttrs (_: part: part.entry) cfg.parts;
          };
    };
  };
}
