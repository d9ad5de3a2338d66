# The cluster's default for replication, and build-time checks of VMs whose volumes are replicated or moved.
{ config, lib, ... }:
let
  inherit (lib) head optional;
  cfg = config.services.blixard;
  eachVm = import ../lib/each-vm.nix cfg;
  obstacles = import ../lib/copy-obstacles.nix { inherit lib; };

  refusals =
    name: vm:
    let
      inherit (obstacles name vm) ofMirror ofMove;
      isReplicated = vm.volumes.replicas > 1;
      setting = if isReplicated then "volumes.replicas = 2" else "volumes.moveOnDrain";
    in
    optional (vm.volumes.syncEveryWrite && !isReplicated) ''
      volumes.syncEveryWrite applies to a standby host, and the VM has none.
      Set the VM's option volumes.replicas = 2, or remove volumes.syncEveryWrite.
    ''
    ++ lib.optionals ((isReplicated || vm.volumes.moveOnDrain) && vm.sharedStorage.mountPoint == null) (
      ofMove setting
    )
    ++ lib.optionals isReplicated (ofMirror setting)
    ++ optional (vm.replicationObstacles != [ ] && !vm.losesFailover) ''
      its volumes would have only one copy, so it could not fail over. To accept that, set the VM's option volumes.replicas = 1.
      ${lib.concatStrings vm.replicationObstacles}'';

  # lib.mkManifest has no host settings. Hosts that join with the secret or a token need not be declared, so this is only a hint.
  hasHosts =
    count:
    cfg ? settings
    &&
      lib.length (
        lib.unique (
          [ cfg.settings.node.name ]
          ++ map (server: head (lib.splitString "@" server)) cfg.settings.cluster.servers
          ++ lib.attrNames cfg.nodes
        )
      ) == count;
  warnings =
    vm:
    optional (vm.volumes.replicas > 1 && hasHosts 1) ''
      volumes.replicas = 2 needs a second host, but only ${cfg.settings.node.name} is declared. The VM has one copy until another host joins.
      Add a host, and list it in services.blixard.settings.cluster.servers.
    '';

  replicated = cfg.rendered.replicatedVms;
  pairWarning = optional (replicated != [ ] && hasHosts 2) ''
    services.blixard: only two hosts are declared. While the leading one is down, the other has no quorum, and its replicated VMs cannot write (${lib.concatStringsSep ", " replicated}).
    Add a third host to services.blixard.settings.cluster.servers, or to site.nix in the template; a small witness that runs no VMs is enough. Or set volumes.replicas = 1.
  '';

  # A single host has no failover to lose. lib.mkManifest cannot tell, so each host asks.
  failoverRefusals = lib.optionals (cfg ? settings && !hasHosts 1) (
    map (name: {
      assertion = false;
      message = ''
        services.blixard.vms.${name}: the VM keeps its root file system on a volume that only one host has, so it could not fail over. Set one of its options:
          volumes.replicas = 2;  keeps its data, and fails over. It requires QEMU; services.blixard.volumes.replicas sets it for all VMs.
          stateless = true;      starts fresh on any host, and loses what it has written.
          stateless = false;     keeps its data, and waits for its host.
      '';
    }) cfg.rendered.vmsThatLoseFailover
  );

  partOf =
    name: vm:
    let
      withOption = map (text: "services.blixard.vms.${name}: ${text}");
    in
    {
      summary.isReplicated = vm.volumes.replicas > 1;
      summary.losesFailover = vm.losesFailover;
      refusals = withOption (refusals name vm);
      warnings = withOption (warnings vm);
    };
in
{
  options.services.blixard.volumes.replicas = lib.mkOption {
    type = lib.types.ints.between 1 2;
    default = 1;
    example = 2;
    description = ''
      Default of {option}`services.blixard.vms.<name>.volumes.replicas` for the VMs that have volumes on their hosts, except
      those that are pinned or run on every host. A VM whose volumes cannot be replicated must set its own option to 1. A change can restart these VMs.
    '';
  };

  options.services.blixard.rendered.replicatedVms = lib.mkOption {
    type = lib.types.listOf lib.types.str;
    internal = true;
    readOnly = true;
    default =
      if cfg.vms == null then
        cfg.manifestFile.replicatedVms or [ ]
      else
        lib.attrNames (lib.filterAttrs (_: vm: vm.isReplicated) cfg.summaries);
    description = "The VMs whose volumes are replicated.";
  };

  options.services.blixard.rendered.vmsThatLoseFailover = lib.mkOption {
    type = lib.types.listOf lib.types.str;
    internal = true;
    readOnly = true;
    default =
      if cfg.vms == null then
        cfg.manifestFile.vmsThatLoseFailover or [ ]
      else
        lib.attrNames (lib.filterAttrs (_: vm: vm.losesFailover) cfg.summaries);
    description = "The VMs that only their default root volume ties to one host.";
  };

  config.assertions = lib.mkIf (cfg.enable or true) failoverRefusals;
  config.services.blixard.ownParts = eachVm partOf;
  config.warnings = lib.mkIf (cfg.enable or true) pairWarning;
}
