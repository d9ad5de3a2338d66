# The microvm.nix configuration of one replica: the guest's own, with the changes that running it in a cluster requires.
#
# Each step leaves a guest that does not need it untouched, because any change to a runner restarts the VM.
{ lib }:
let
  inherit (lib) elem optionalAttrs;
  identity = import ./identity.nix { inherit lib; };
  inherit (import ./shared-storage.nix { inherit lib; }) relocate withSharedStorage;
  virtiofsd = import ../lib/virtiofsd.nix { inherit lib; };
  badVersions = import ../lib/bad-versions.nix { inherit lib; };
  pciAddress = import ../lib/pci-address.nix { inherit lib; };

  persistent = vm: microvm: map (relocate microvm.hostName vm) vm.persistentVolumes;

  # The command of a daemon that is not root. File handles require a capability that would expose the host's whole file system.
  unprivilegedVirtiofsd =
    microvm: share:
    virtiofsd (lib.recursiveUpdate microvm { virtiofsd.inodeFileHandles = "never"; }) (
      share // { readOnly = true; }
    );

  # Any host serves the store to a VM that is not pinned; see store-share.nix. pinned.nix serves all shares of a pinned VM.
  withStoreShare =
    vm: microvm:
    let
      share = vm.storeShare;
      socket = "/run/blixard-shares/${microvm.hostName}.store";
    in
    optionalAttrs (share != null) {
      shares = map (
        each: each // optionalAttrs (each.tag == share.tag) { inherit socket; }
      ) microvm.shares;
      binScripts = microvm.binScripts // {
        # A guest remembers paths that it no longer uses, which the target of a migration may lack.
        blixard-store-share = "exec ${unprivilegedVirtiofsd microvm share} --fd=3 --sandbox=none --migration-on-error=guest-error";
      };
    };

  # The socket and the script of a share have the same number; see agent/host/src/guest/directory_shares.rs.
  withDirectoryShares =
    vm: microvm:
    let
      numbered = lib.imap0 (index: share: share // { number = toString index; }) vm.directoryShares;
      withSocket =
        share:
        let
          served = lib.findFirst (other: other.tag == share.tag) null numbered;
        in
        share
        // optionalAttrs (served != null) {
          socket = "/run/blixard-shares/${microvm.hostName}/${served.number}";
        };
      script = share: {
        name = "blixard-directory-share-${share.number}";
        value = "exec ${unprivilegedVirtiofsd microvm share} --fd=0 --sandbox=none";
      };
    in
    optionalAttrs (numbered != [ ]) {
      shares = map withSocket microvm.shares;
      binScripts = microvm.binScripts // lib.listToAttrs (map script numbered);
    };

  # The agent does not treat files in .scratch as volumes. microvm.nix creates the images that are missing.
  withScratchVolumes =
    vm: microvm:
    optionalAttrs (vm.scratchVolumes != [ ]) {
      volumes = lib.imap0 (
        index: volume:
        volume
        // optionalAttrs (elem volume.image vm.scratchVolumes) { image = ".scratch/${toString index}"; }
      ) microvm.volumes;
      preStart = ''
        rm -rf .scratch
        mkdir .scratch
        ${microvm.preStart}
      '';
    };

  # The agent looks for this script.
  withSnapshotBeforeUpdate =
    vm: microvm:
    optionalAttrs vm.snapshotBeforeUpdate {
      binScripts = microvm.binScripts // {
        blixard-snapshot-before-update = "";
      };
    };

  # The host adds these paths to the hypervisor's view. An empty list states that the script names all paths.
  withHostPaths =
    vm: microvm:
    optionalAttrs (vm.hostPaths != null) {
      binScripts = microvm.binScripts // {
        blixard-host-paths = lib.concatLines (map (path: "#: path ${path}") vm.hostPaths);
      };
    };

  # A guest gets the address of its service at boot, so enabling that must change the runner.
  withService =
    vm: microvm:
    optionalAttrs vm.service.enable {
      binScripts = microvm.binScripts // {
        blixard-service = "#: ${toString vm.service.network}";
      };
    };

  # The host grows images and detects changed names by this list; see docs/reference/runner-contract.md.
  withVolumeList =
    vm: microvm:
    let
      entry = volume: {
        inherit (volume)
          autoCreate
          fsType
          image
          imageType
          readOnly
          ;
        # A volume that microvm.nix does not create may have no size.
        sizeMiB = if (builtins.tryEval volume.size).success then lib.max 0 volume.size else null;
        mountPoint = lib.mapNullable toString volume.mountPoint;
        autoResize = vm.evaluated.config.fileSystems.${toString volume.mountPoint}.autoResize or false;
      };
    in
    optionalAttrs (vm.persistentVolumes != [ ]) {
      binScripts = microvm.binScripts // {
        blixard-volumes = lib.concatLines (
          map (volume: "#: volume ${builtins.toJSON (entry volume)}") (persistent vm microvm)
        );
      };
    };

  # By this list, the host notices an update that leaves data behind.
  withDataDirectories =
    vm: microvm:
    let
      guest = vm.evaluated.config;
      inherit (import ./persistence.nix { inherit lib; } guest) fileSystemOf isMountedByUnit persists;
      # When DynamicUser changes, systemd itself moves the directory within its file system, and leaves a link.
      withoutPrivate =
        path:
        let
          public = lib.replaceStrings [ "/var/lib/private/" ] [ "/var/lib/" ] path;
          isSame =
            (fileSystemOf public).mountPoint == (fileSystemOf path).mountPoint
            && persists public == persists path;
        in
        if isSame then public else path;
      entry = directory: {
        inherit (directory) configured unit;
        path = withoutPrivate directory.path;
        persistent = persists directory.path;
        onVolume =
          !isMountedByUnit directory.path
          && lib.any (
            volume: volume.mountPoint == (fileSystemOf directory.path).mountPoint
          ) vm.persistentVolumes;
      };
    in
    {
      binScripts = microvm.binScripts // {
        blixard-data-directories = lib.concatLines (
          map (directory: "#: directory ${builtins.toJSON (entry directory)}") vm.dataDirectories
        );
      };
    };

  # Firecracker's default cache type ignores the guest's flush requests. microvm.nix has no option for it, and extraConfig replaces
  # the whole list of drives, so the list is repeated here.
  withFirecrackerFlush =
    vm: microvm:
    let
      drive = id: path: readOnly: {
        drive_id = id;
        path_on_host = path;
        is_root_device = false;
        is_read_only = readOnly;
        io_engine = microvm.firecracker.driveIoEngine;
      };
      ofVolume =
        volume:
        drive volume.image volume.image volume.readOnly
        // optionalAttrs (elem volume.image durable) { cache_type = "Writeback"; };
      durable = map (volume: volume.image) (
        lib.filter (volume: !volume.readOnly) (persistent vm microvm)
      );
      drives = [ (drive "store" microvm.storeDisk true) ] ++ map ofVolume microvm.volumes;
    in
    optionalAttrs (microvm.hypervisor == "firecracker" && durable != [ ]) {
      firecracker = microvm.firecracker // {
        extraConfig = {
          inherit drives;
        }
        // microvm.firecracker.extraConfig;
      };
    };

  isFirecrackerOnX86 =
    vm: microvm: microvm.hypervisor == "firecracker" && vm.evaluated.pkgs.stdenv.hostPlatform.isx86_64;

  # The shutdown request is a key press. With microvm.nix's i8042.nopnp, the guest finds no keyboard. The last value counts.
  withFirecrackerKeyboard =
    vm: microvm:
    optionalAttrs (isFirecrackerOnX86 vm microvm && !elem "i8042.nopnp=0" microvm.kernelParams) {
      kernelParams = [ "i8042.nopnp=0" ] ++ microvm.kernelParams;
    };

  # microvm.nix enables SMT, with which Firecracker accepts only one vCPU or an even number.
  withFirecrackerOddVcpus =
    vm: microvm:
    optionalAttrs (isFirecrackerOnX86 vm microvm && microvm.vcpu > 1 && lib.mod microvm.vcpu 2 == 1) {
      firecracker = lib.recursiveUpdate { extraConfig.machine-config.smt = false; } microvm.firecracker;
    };

  withWorkarounds = _: microvm: lib.mergeAttrsList (lib.catAttrs "workaround" (badVersions microvm));

  # A path that is not an address is refused by assertions.nix.
  withFullPciAddresses = _: microvm: {
    devices = map (
      device:
      device
      // optionalAttrs (device.bus == "pci") {
        path = lib.defaultTo device.path (pciAddress device.path);
      }
    ) microvm.devices;
  };
in
# Replica k of the VM `name`, whose options are `vm`.
name: vm: k:
lib.foldl' (microvm: step: microvm // step vm microvm) vm.evaluated.config.microvm [
  (_: _: identity name vm k)
  withStoreShare
  withDirectoryShares
  withScratchVolumes
  withSharedStorage
  withVolumeList
  withDataDirectories
  withFirecrackerFlush
  withFirecrackerKeyboard
  withFirecrackerOddVcpus
  withWorkarounds
  withFullPciAddresses
  withSnapshotBeforeUpdate
  withHostPaths
  withService
]
