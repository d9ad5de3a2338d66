# Build-time checks of VMs on shared storage, and the list of their instances for the hosts.
{ config, lib, ... }:
let
  inherit (lib)
    filter
    hasPrefix
    head
    optional
    ;
  cfg = config.services.blixard;
  eachVm = import ../lib/each-vm.nix cfg;

  inherit (import ../guest/shared-storage.nix { inherit lib; }) relocate;

  # The absolute paths that a VM's guests write to, once for each replica.
  writtenImages =
    name: vm:
    let
      written = filter (volume: !volume.readOnly) vm.persistentVolumes;
      ofReplica = k: map (volume: (relocate "${name}-${toString k}" vm volume).image) written;
    in
    map (image: toString (/. + image)) (
      filter (hasPrefix "/") (lib.concatLists (lib.genList ofReplica vm.replicas))
    );
  users = lib.groupBy lib.id (lib.concatMap (vm: vm.writtenImages) (lib.attrValues cfg.summaries));
  contention =
    name: vm:
    let
      contended = filter (image: lib.length users.${image} > 1) vm.writtenImages;
    in
    {
      assertion = vm.sharedInstances == [ ] || contended == [ ];
      message = ''
        services.blixard.vms.${name}: several instances would write to the image ${head contended}.
        Use a plain file name such as "data.img", so that each instance gets its own image.
      '';
    };

  ofGuest =
    vm:
    let
      inherit (vm.evaluated.config) microvm;
      root = "${vm.sharedStorage.mountPoint}/blixard/";
      nested = filter (volume: builtins.match "([.]/)?[^/]+" volume.image == null) vm.ownVolumes;
      prepared = filter (volume: lib.hasInfix volume.image microvm.preStart) vm.ownVolumes;
      exposes = source: hasPrefix source root || hasPrefix root source;
      exposing = filter (
        share: vm.isOnSharedStorage share.source && exposes (toString (/. + share.source) + "/")
      ) microvm.shares;
    in
    optional (nested != [ ]) ''
      the volume "${(head nested).image}" is in a subdirectory, which is not created on shared storage.
      Use a plain file name such as "data.img".
    ''
    ++ optional (prepared != [ ]) ''
      microvm.preStart mentions the volume "${(head prepared).image}", which is on shared storage and not in its working directory.
      List the image in the VM's option scratchVolumes, or remove it from microvm.preStart.
    ''
    ++ optional (exposing != [ ]) ''
      the share "${(head exposing).tag}" would give the guest access to the images in ${root}.
      Share another directory, such as ${vm.sharedStorage.mountPoint}/${(head exposing).tag}.
    '';

  refusals =
    vm:
    if vm.sharedStorage.mountPoint == null then
      optional (vm.sharedStorage.fencing != "none") ''
        sharedStorage.fencing is set, but the VM has no shared storage.
        Set the VM's option sharedStorage.mountPoint, or remove sharedStorage.fencing.
      ''
    else if vm.image != null then
      # images.nix refuses this.
      [ ]
    else
      optional (vm.sharedInstances == [ ]) ''
        sharedStorage cannot change where prebuilt runners keep their volumes.
        Declare the VM with config, or remove sharedStorage.
      ''
      ++ optional (vm.host != null) ''
        sharedStorage lets the VM run on several hosts, but it is pinned to ${vm.host}.
        Remove the VM's option host, and use requires to limit the VM to certain hosts.
      ''
      ++ optional (vm.diskMiB > 0) ''
        diskMiB would tie the VM to one host, but its volumes are on shared storage.
        Remove diskMiB.
      ''
      ++ optional (vm.volumes.replicas > 1 || vm.volumes.moveOnDrain || vm.snapshotBeforeUpdate) ''
        volumes.replicas, volumes.moveOnDrain and snapshotBeforeUpdate do not apply to volumes on shared storage.
        Remove them: the VM moves without a copy, and the storage must provide redundancy and snapshots.
      ''
      ++ lib.optionals (vm.config != null) (ofGuest vm);
in
{
  options.services.blixard.rendered.sharedInstances = lib.mkOption {
    type = lib.types.nullOr (lib.types.listOf lib.types.attrs);
    internal = true;
    readOnly = true;
    default =
      if cfg.vms == null then
        cfg.manifestFile.sharedInstances or null
      else
        lib.concatMap (vm: vm.sharedInstances) (lib.attrValues cfg.summaries);
    description = "The instances on shared storage, or null if this host does not know the VMs.";
  };

  config.services.blixard.ownParts = eachVm (
    name: vm: {
      summary = {
        inherit (vm) sharedInstances;
        writtenImages = writtenImages name vm;
      };
      refusals = map (text: "services.blixard.vms.${name}: ${text}") (refusals vm);
    }
  );
  config.assertions = lib.mkIf (cfg.enable or true) (lib.mapAttrsToList contention cfg.summaries);
}
