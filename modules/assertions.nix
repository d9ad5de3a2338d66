# Checks that refuse, when the system is built, a VM that would go wrong on some host, or two VMs that would disturb
# each other.
{ config, lib, ... }:
let
  inherit (lib)
    all
    concatLists
    concatMap
    concatMapStringsSep
    elem
    filterAttrs
    genList
    groupBy
    hasInfix
    hasPrefix
    head
    length
    mapAttrsToList
    ;
  cfg = config.services.blixard;
  hypervisors = import ./hypervisors.nix;
  identity = import ./identity.nix { inherit lib; };

  vms = if cfg.vms == null then { } else cfg.vms;
  guests = filterAttrs (_: vm: vm.config != null) vms;

  isLabel = name: builtins.match "[a-z0-9]([a-z0-9-]{0,55}[a-z0-9])?" name != null;

  # Faults of one VM that only a host would find, or suffer from, later.
  ofVm =
    name: vm:
    let
      option = "services.blixard.vms.${name}";
      given = lib.count lib.id [
        (vm.config != null)
        vm.stated.runners
      ];
      replicas = length vm.runners;
    in
    [
      {
        assertion = isLabel name;
        message = ''
          ${option}: "${name}" isn't a DNS label of at most 57 characters.
          Rename the VM to lower-case letters, digits and inner hyphens.
        '';
      }
      {
        assertion = given == 1;
        message = ''
          ${option} has ${if given == 0 then "neither config nor runners" else "both config and runners"}.
          Set exactly one of them: config for a microvm.nix guest, runners for ready ones.
        '';
      }
    ]
    ++ lib.optionals (given == 1 && vm.config == null) [
      {
        assertion = vm.credentials == { };
        message = ''
          ${option} has ready runners, which can't be given credentials any more.
          Use config, or build the runners from a configuration with blixard.credentials.
        '';
      }
      {
        assertion = vm.savedFiles == [ ];
        message = ''
          ${option} has ready runners, whose guests can't be told any more which files to save.
          Use config, or leave savedFiles out.
        '';
      }
      {
        assertion = vm.runners != [ ] && replicas == vm.replicas;
        message = ''
          ${option} has ${toString replicas} runners for ${toString vm.replicas} replicas.
          List one runner for each replica, or leave replicas out.
        '';
      }
      {
        assertion = vm.stated.vcpus && vm.stated.memoryMiB;
        message = ''
          ${option} has ready runners, which don't say how large the guest is.
          State ${option}.vcpus and ${option}.memoryMiB.
        '';
      }
    ]
    ++ lib.optionals (given == 1 && vm.config != null) (ofGuest option vm)
    ++ [
      {
        assertion = vm.hostName == null || vm.replicas == 1;
        message = ''
          ${option}: its ${toString vm.replicas} replicas can't all have the host name "${toString vm.hostName}".
          Leave hostName out: replica K is ${name}-K.
        '';
      }
    ]
    ++ map (name: {
      assertion = builtins.match "[A-Za-z0-9_.-]+" name != null;
      message = ''
        ${option}.credentials: "${name}" is no name of a credential.
        Use letters, digits, hyphens, underscores and dots, for example "db-password".
      '';
    }) (lib.attrNames vm.credentials)
    ++ lib.mapAttrsToList (credential: path: {
      assertion = !hasPrefix "${builtins.storeDir}/" path;
      message = ''
        ${option}.credentials.${credential} (${path}) is in the Nix store, which everybody on a host can read.
        Give the path of a file outside of it as a string, for example "/run/secrets/${credential}".
      '';
    }) vm.credentials;

  ofGuest =
    option: vm:
    let
      inherit (vm.evaluated.config) microvm;
      inherit (vm.pkgs.stdenv.hostPlatform) system;
      platform = vm.evaluated.options.nixpkgs.hostPlatform;
      # The platform that the guest sets has no effect, since it gets its packages.
      others = lib.filter (other: other != system) (
        [ vm.system ] ++ lib.optional platform.isDefined platform.value.system
      );
      strayVolumes = lib.filter (volume: hasInfix ".." volume.image) microvm.volumes;
      unmade = lib.filter (
        volume: volume.autoCreate && hasPrefix "/" volume.image && !(hasPrefix "/dev/" volume.image)
      ) microvm.volumes;
      uses = import ./uses.nix { inherit lib; } microvm;
      ofHost = uses.words ++ map (share: share.source) uses.shares;
      # Addresses that no replica can be told apart by.
      common = concatMap (network: lib.optionals (!(network.matchConfig ? Host)) network.address) (
        lib.attrValues vm.evaluated.config.systemd.network.networks
      );
      badBridges = lib.filter (
        interface:
        interface.bridge or null != null && builtins.match "[^/: [:cntrl:]]{1,15}" interface.bridge == null
      ) microvm.interfaces;
      badMacs = lib.filter (
        interface: builtins.match "([0-9A-Fa-f]{2}:){5}[0-9A-Fa-f]{2}" interface.mac == null
      ) microvm.interfaces;
    in
    [
      {
        assertion = !(vm.stated.vcpus || vm.stated.hypervisor);
        message = ''
          ${option}: vcpus and hypervisor are read from the guest.
          Set microvm.vcpu and microvm.hypervisor in ${option}.config instead.
        '';
      }
      {
        assertion = others == [ ];
        message = ''
          ${option}: its guest is built for ${system}, and not for ${head others}.
          Set ${option}.pkgs to the packages of ${head others}, and neither system nor, in its config, nixpkgs.hostPlatform.
        '';
      }
      {
        assertion = vm.memoryMiB >= microvm.mem;
        message = ''
          ${option}: memoryMiB (${toString vm.memoryMiB}) is less than the guest has (${toString microvm.mem}).
          Leave it out, or lower microvm.mem in ${option}.config.
        '';
      }
      {
        assertion = elem microvm.hypervisor hypervisors;
        message = ''
          ${option}: the hypervisor "${microvm.hypervisor}" doesn't run on Linux hosts.
          Set microvm.hypervisor in ${option}.config to one of ${toString hypervisors}.
        '';
      }
      {
        assertion = badBridges == [ ];
        message = ''
          ${option}: "${(head badBridges).bridge}" isn't a bridge's name.
          Write the bridge of the interface "${(head badBridges).id}" as hosts have it: 1 to 15 characters without spaces and slashes.
        '';
      }
      {
        assertion = vm.replicas == 1 || common == [ ];
        message = ''
          ${option}: each of its ${toString vm.replicas} replicas would have the address ${head common}.
          Give every replica a network of its own in systemd.network.networks, chosen by matchConfig.Host.
        '';
      }
      {
        assertion = badMacs == [ ];
        message = ''
          ${option}: "${(head badMacs).mac}" isn't a MAC address.
          Write the mac of the interface "${(head badMacs).id}" as six bytes, for example "02:00:00:00:00:10".
        '';
      }
      {
        assertion = vm.host != null || ofHost == [ ];
        message = ''
          ${option}: it uses ${head ofHost} of its host, and could run on any.
          Set ${option}.host to the name of that host. To have the VM run on any, use volumes with plain file names, shares with proto = "9p" and readOnly = true, and interfaces with type = "tap".
        '';
      }
      {
        assertion = vm.replicas == 1 || ofHost == [ ];
        message = ''
          ${option}: each of its ${toString vm.replicas} replicas would use ${head ofHost}.
          Declare a VM with one replica for each, or leave that out.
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
          ${option}: microvm.machineId is "${toString microvm.machineId}", and has to be a UUID in small letters, of a VM with one replica.
          Leave it out: each replica has a machine id of its own.
        '';
      }
      {
        assertion = unmade == [ ];
        message = ''
          ${option}: the volume "${(head unmade).image}" is in a directory of its host, where the VM can't make it.
          Make the file with its file system, and set autoCreate = false for it. A plain file name needs neither.
        '';
      }
      {
        assertion = strayVolumes == [ ];
        message = ''
          ${option}: the volume "${(head strayVolumes).image}" has ".." in its path.
          Give its image as a plain file name, for example "data.img", or as the whole path of a disk of the VM's host.
        '';
      }
      {
        assertion = microvm.user == null;
        message = ''
          ${option}: microvm.user is "${toString microvm.user}", but the hypervisor already runs as an ordinary user and can't become another.
          Remove microvm.user from ${option}.config.
        '';
      }
    ];

  # Whether the guest of a VM can take another system while it runs.
  takesSystems =
    vm:
    vm.config == null
    || (!vm.evaluated.config.microvm.storeOnDisk && vm.evaluated.config.blixard ? ready);

  # Two VMs of this manifest may meet on one host, and all of them on one network.
  identities = concatLists (
    mapAttrsToList (
      name: vm:
      genList (k: identity name null vm.evaluated.config.microvm k // { inherit name; }) vm.replicas
    ) guests
  );
  interfaces = concatMap (
    identity: map (interface: interface // { vm = identity.hostName; }) identity.interfaces
  ) identities;
  taken =
    what: fix: of: owners:
    mapAttrsToList (value: same: {
      assertion = length same == 1;
      message = ''
        services.blixard.vms: ${
          concatMapStringsSep " and " (owner: owner.vm or owner.hostName) same
        } have the same ${what}, ${value}.
        ${fix}
      '';
    }) (groupBy (owner: builtins.unsafeDiscardStringContext (toString (of owner))) owners);

  apart = concatLists [
    (taken "MAC address"
      "Replica K adds K to the guest's mac: leave as many addresses free after each mac as its VM has replicas."
      (interface: lib.toLower interface.mac)
      interfaces
    )
    (taken "tap" "Give their interfaces different ids." (interface: interface.id) (
      lib.filter (interface: interface.type == "tap") interfaces
    ))
    (taken "vsock id"
      "Replica K adds K to the guest's microvm.vsock.cid: leave as many ids free after each as its VM has replicas."
      (identity: identity.vsock.cid)
      (lib.filter (identity: identity.vsock.cid != null) identities)
    )
    (taken "runner" "List every runner once." (owner: owner.runner) (
      concatLists (
        mapAttrsToList (
          vm: spec:
          lib.imap0 (k: runner: {
            inherit runner;
            vm = "${vm}-${toString k}";
          }) (lib.optionals (spec.config == null) spec.runners)
        ) vms
      )
    ))
  ];
  sound = all (assertion: assertion.assertion);
  each = concatLists (mapAttrsToList ofVm vms);
in
{
  # Identities are only compared once every VM can have some.
  config = lib.mkIf (cfg.enable or true) {
    assertions = each ++ lib.optionals (sound each) apart;
    warnings = concatLists (
      mapAttrsToList (
        name: vm:
        lib.optional (vm.hypervisor == "firecracker" && hasPrefix "aarch64" vm.system) ''
          services.blixard.vms.${name}: Firecracker can't ask a guest to stop on ${vm.system}, so each stop takes 150 seconds and cuts the guest off.
          Use microvm.hypervisor = "qemu" or "cloud-hypervisor".
        ''
        ++ lib.optional (vm.updatePolicy == "live" && !takesSystems vm) ''
          services.blixard.vms.${name}: updatePolicy = "live" restarts it, as "rolling" does: its guest has a store of its own, or doesn't let its host in.
          Have it use the host's store and import Blixard's module for guests, as the page VMs of the documentation shows.
        ''
      ) vms
    );
  };
}
