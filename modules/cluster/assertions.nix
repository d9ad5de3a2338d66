# Build-time assertions that reject a VM that would fail on some host, or lose data.
{ config, lib, ... }:
let
  inherit (lib)
    all
    elem
    hasInfix
    hasPrefix
    head
    length
    mapAttrsToList
    ;
  cfg = config.services.blixard;
  hypervisors = import ../lib/hypervisors.nix;
  eachVm = import ../lib/each-vm.nix cfg;
  pciAddress = import ../lib/pci-address.nix { inherit lib; };
  shareRefusals = import ./share-refusals.nix { inherit lib; };
  diskRefusals = import ./disk-refusals.nix { inherit lib; };
  stateRefusals = import ./state-refusals.nix { inherit lib; };
  commonAddresses = import ../guest/common-addresses.nix { inherit lib; };

  isLabel = name: builtins.match "[a-z0-9]([a-z0-9-]{0,55}[a-z0-9])?" name != null;

  asAssertions =
    name:
    map (text: {
      assertion = false;
      message = "services.blixard.vms.${name}: ${text}";
    });

  # Errors in a single VM that would otherwise appear only at run time.
  ofVm =
    name: vm:
    let
      option = "services.blixard.vms.${name}";
      given = lib.count lib.id [
        (vm.config != null)
        (vm.image != null)
        vm.stated.runners
      ];
      replicas = length vm.runners;
    in
    [
      {
        assertion = isLabel name;
        message = ''
          ${option}: "${name}" is not a DNS label of at most 57 characters.
          Rename the VM, using only lower-case letters, digits and inner hyphens.
        '';
      }
      {
        assertion = given == 1;
        message = ''
          ${option} has ${
            if given == 0 then
              "neither config nor runners nor image"
            else if vm.image == null then
              "both config and runners"
            else
              "an image, and also config or runners"
          }.
          Set exactly one of them: config for a microvm.nix guest, image for a disk image, runners for prebuilt runners.
        '';
      }
    ]
    ++ mapAttrsToList (other: fix: {
      assertion = !vm.stated.${other};
      message = ''
        ${option}.${other} is an option of microvm.nix's microvm.vms, and a Blixard VM does not have it.
        ${fix}
      '';
    }) (import ../lib/microvm-host-options.nix)
    ++ lib.optionals (given == 1 && vm.stated.runners) [
      {
        assertion =
          vm.scratchVolumes == [ ]
          && !vm.snapshotBeforeUpdate
          && vm.unbridgedInterfaces == [ ]
          && !(vm.stated.clusterAddresses && vm.clusterAddresses);
        message = ''
          ${option} has prebuilt runners, which scratchVolumes, snapshotBeforeUpdate, unbridgedInterfaces and clusterAddresses cannot change.
          Use config, or remove these options.
        '';
      }
      {
        assertion = vm.credentials == { };
        message = ''
          ${option} has prebuilt runners, which cannot be given credentials.
          Use config, or build the runners from a configuration with blixard.credentials.
        '';
      }
      {
        assertion = vm.hostPaths == null;
        message = ''
          ${option} has prebuilt runners, to which hostPaths cannot be added.
          Set services.blixard.hostPaths.${name} on the hosts, or add bin/blixard-host-paths to the runners.
        '';
      }
      {
        assertion = vm.savedFiles == [ ];
        message = ''
          ${option} has prebuilt runners, to which savedFiles cannot be added.
          Use config, or remove savedFiles.
        '';
      }
      {
        assertion = vm.runners != [ ] && replicas == vm.replicas;
        message = ''
          ${option} has ${toString replicas} runners for ${toString vm.replicas} replicas.
          List one runner for each replica, or remove the option replicas.
        '';
      }
      {
        assertion = vm.stated.vcpus && vm.stated.memoryMiB;
        message = ''
          ${option} has prebuilt runners, from which the size of the guest cannot be read.
          Set ${option}.vcpus and ${option}.memoryMiB.
        '';
      }
    ]
    ++ lib.optionals (given == 1 && vm.config != null) (ofGuest name vm)
    ++ lib.optionals (given == 1 && (vm.config != null || vm.runners != [ ])) (
      asAssertions name (diskRefusals vm)
    )
    ++ [
      {
        assertion = vm.hostName == null || vm.replicas == 1;
        message = ''
          ${option}: its ${toString vm.replicas} replicas cannot all have the host name "${toString vm.hostName}".
          Remove hostName: replica K is named ${name}-K.
        '';
      }
    ]
    ++ map (name: {
      assertion = builtins.match "[A-Za-z0-9_.-]+" name != null;
      message = ''
        ${option}.credentials: "${name}" is not a valid credential name.
        Use letters, digits, hyphens, underscores and dots, for example "db-password".
      '';
    }) (lib.attrNames vm.credentials)
    ++ lib.mapAttrsToList (credential: path: {
      assertion = !hasPrefix "${builtins.storeDir}/" path;
      message = ''
        ${option}.credentials.${credential} (${path}) is in the Nix store, which is world-readable.
        Use the path of a file outside the store, written as a string, for example "/run/secrets/${credential}".
      '';
    }) vm.credentials;

  hostImageRefusal =
    name: path:
    let
      base = lib.removePrefix "." (baseNameOf path);
      image = if hasInfix "." base then base else "${base}.img";
    in
    ''
      the VM uses ${path} on its host, but is not pinned to a host.
      In microvm.volumes, set image = "${image}". If the volume has data, first stop its guest, and run this on its host:
        blixard volume import ${name} ${lib.escapeShellArg path} --image ${lib.escapeShellArg image}
      To use it in place instead, set the VM's option host, or sharedStorage.mountPoint for a path that all hosts mount.
    '';

  ofGuest =
    name: vm:
    let
      option = "services.blixard.vms.${name}";
      inherit (vm.evaluated.config) microvm;
      system = vm.guestSystem;
      platform = vm.evaluated.options.nixpkgs.hostPlatform;
      # The guest's own platform setting has no effect if its package set is passed in.
      others = lib.filter (other: other != system) (
        [ vm.system ] ++ lib.optional platform.isDefined platform.value.system
      );
      strayVolumes = lib.filter (volume: hasInfix ".." volume.image) microvm.volumes;
      unmade = lib.filter (
        volume:
        volume.autoCreate
        && hasPrefix "/" volume.image
        && !hasPrefix "/dev/" volume.image
        && !elem volume.image hostImages
      ) vm.persistentVolumes;
      badScratch = lib.subtractLists (map (volume: volume.image) (
        lib.filter (volume: volume.autoCreate && !hasPrefix "/dev/" volume.image) microvm.volumes
      )) vm.scratchVolumes;
      badUnbridged = lib.subtractLists (map (interface: interface.id) (
        lib.filter (interface: interface.type == "tap") microvm.interfaces
      )) vm.unbridgedInterfaces;
      uses = import ../lib/uses.nix { inherit lib; } vm microvm;
      ofHost = lib.filter (used: !vm.isOnSharedStorage used) (
        uses.words ++ map (share: share.source) uses.shares
      );
      shareSources = map (share: share.source) microvm.shares;
      hostImages = lib.optionals (vm.host == null) (
        lib.intersectLists ofHost (map (disk: disk.image) uses.disks)
      );
      devices = lib.subtractLists (shareSources ++ hostImages) ofHost;
      common = lib.optionals (vm.replicas > 1 && badMacs == [ ]) (commonAddresses 2 name vm);
      badBridges = lib.filter (
        interface:
        interface.bridge or null != null && builtins.match "[^/: [:cntrl:]]{1,15}" interface.bridge == null
      ) microvm.interfaces;
      daxShares = lib.filter (share: share.proto == "virtiofs" && share.dax) microvm.shares;
      platformDevices = lib.filter (device: device.bus == "platform") microvm.devices;
      badPci = lib.filter (path: pciAddress path == null) uses.pci;
      badMacs = lib.filter (
        interface: builtins.match "([0-9A-Fa-f]{2}:){5}[0-9A-Fa-f]{2}" interface.mac == null
      ) microvm.interfaces;
    in
    asAssertions name (
      shareRefusals name vm ++ map (hostImageRefusal name) hostImages ++ stateRefusals vm
    )
    ++ [
      {
        assertion = badPci == [ ];
        message = ''
          ${option}: "${head badPci}" in microvm.devices is not a PCI address.
          Use the first column of `lspci -D` on its host, such as 0000:01:00.0.
        '';
      }
      {
        assertion = platformDevices == [ ];
        message = ''
          ${option}: "${(head platformDevices).path}" in microvm.devices is a platform device, but hosts pass through only PCI and USB devices.
          Remove it.
        '';
      }
      {
        assertion = daxShares == [ ];
        message = ''
          ${option}: the share "${(head daxShares).tag}" uses DAX, but hosts serve shares with virtiofsd, which does not support that.
          Remove dax = true from the share.
        '';
      }
      {
        assertion = !vm.stated.vcpus;
        message = ''
          ${option}: vcpus is read from the guest.
          Set microvm.vcpu in ${option}.config instead.
        '';
      }
      {
        assertion = others == [ ];
        message = ''
          ${option}: the guest is built for ${system}, not for ${head others}.
          Set ${option}.pkgs to the packages for ${head others}. Alternatively, set it to null, and nixpkgs.hostPlatform in the VM's config. Do not set system.
        '';
      }
      {
        assertion = vm.pkgs == null || vm.evaluated.config.nixpkgs.config == { };
        message = ''
          ${option}: the guest sets nixpkgs.config, but is built with the packages in ${option}.pkgs.
          Set ${option}.pkgs = null, so that the guest imports nixpkgs itself.
        '';
      }
      {
        assertion = vm.memoryMiB >= microvm.mem;
        message = ''
          ${option}: memoryMiB (${toString vm.memoryMiB}) is less than the guest's memory (${toString microvm.mem}).
          Remove memoryMiB, or lower microvm.mem in ${option}.config.
        '';
      }
      {
        assertion = elem microvm.hypervisor hypervisors;
        message = ''
          ${option}: the hypervisor "${microvm.hypervisor}" does not run on Linux hosts.
          Set microvm.hypervisor in ${option}.config to one of ${toString hypervisors}.
        '';
      }
      {
        assertion = badBridges == [ ];
        message = ''
          ${option}: "${(head badBridges).bridge}" is not a valid bridge name.
          Set the bridge of the interface "${(head badBridges).id}" to its name on the hosts: 1 to 15 characters, without spaces or slashes.
        '';
      }
      {
        assertion = common == [ ];
        message = ''
          ${option}: each of its ${toString vm.replicas} replicas would have the address ${head common}.
          Give every replica its own network in systemd.network.networks, selected by matchConfig.Host.
        '';
      }
      {
        assertion = badMacs == [ ];
        message = ''
          ${option}: "${(head badMacs).mac}" is not a MAC address.
          Write the mac of the interface "${(head badMacs).id}" as six bytes, for example "02:00:00:00:00:10".
        '';
      }
      {
        assertion = vm.host != null || devices == [ ];
        message = ''
          ${option}: the VM uses ${head devices} on its host, but is not pinned to a host.
          Set ${option}.host to the name of that host. A VM can run on any host if its volumes have plain file names and it has no passthrough devices. For a path that several hosts mount, set ${option}.sharedStorage.mountPoint.
        '';
      }
      {
        assertion = vm.replicas == 1 || vm.host == null || ofHost == [ ];
        message = ''
          ${option}: each of its ${toString vm.replicas} replicas would use ${head ofHost}.
          Declare a separate VM for each replica, or remove that host resource.
        '';
      }
      {
        assertion =
          microvm.machineId == null
          ||
            vm.replicas == 1
            &&
              builtins.match "[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}" microvm.machineId
              != null;
        message = ''
          ${option}: microvm.machineId is "${toString microvm.machineId}", but it must be a lower-case UUID, and the VM must have a single replica.
          Remove microvm.machineId: each replica gets its own machine ID.
        '';
      }
      {
        assertion = unmade == [ ];
        message = ''
          ${option}: the volume "${(head unmade).image}" is in a host directory, where the VM cannot create it.
          Create the image and its file system, and set autoCreate = false for the volume. Alternatively, use a plain file name.
        '';
      }
      {
        assertion = badScratch == [ ];
        message = ''
          ${option}.scratchVolumes: "${head badScratch}" is not the image of a volume that microvm.nix creates.
          List the image as it is written in microvm.volumes. It must be a file, with autoCreate = true.
        '';
      }
      {
        assertion = badUnbridged == [ ];
        message = ''
          ${option}.unbridgedInterfaces: "${head badUnbridged}" is not the id of a tap.
          List the id as it is written in microvm.interfaces, for an interface with type = "tap".
        '';
      }
      {
        assertion = vm.unbridgedInterfaces == [ ] || vm.host != null;
        message = ''
          ${option}: an unbridged tap is reachable only through its host's network configuration, and the VM could run on any host.
          Set ${option}.host, or remove unbridgedInterfaces.
        '';
      }
      {
        assertion = vm.keepInterfaceNames != true || vm.replicas == 1;
        message = ''
          ${option}: its ${toString vm.replicas} replicas cannot all keep the same interface names.
          Remove keepInterfaceNames, and match the names on the host with a pattern such as "vm-web-*".
        '';
      }
      {
        assertion = microvm.credentialFiles == { } || microvm.hypervisor == "qemu";
        message = ''
          ${option}: ${microvm.hypervisor} does not support microvm.credentialFiles.
          Use ${option}.credentials instead, which works with every hypervisor.
        '';
      }
      {
        assertion = microvm.hypervisor != "stratovirt" || all (share: share.proto != "9p") microvm.shares;
        message = ''
          ${option}: stratovirt does not support 9p shares.
          Set ${option}.hypervisor = "qemu", or remove them from microvm.shares.
        '';
      }
      {
        assertion = strayVolumes == [ ];
        message = ''
          ${option}: the volume "${(head strayVolumes).image}" has ".." in its path.
          Set the image to a plain file name, such as "data.img", or to the absolute path of a disk on the VM's host.
        '';
      }
      {
        assertion = microvm.user == null;
        message = ''
          ${option}: microvm.user is "${toString microvm.user}", but the hypervisor already runs as an unprivileged user and cannot switch users.
          Remove microvm.user from ${option}.config.
        '';
      }
    ];
in
{
  services.blixard.ownParts = eachVm (
    name: vm: { refusals = lib.catAttrs "message" (lib.filter (each: !each.assertion) (ofVm name vm)); }
  );
}
