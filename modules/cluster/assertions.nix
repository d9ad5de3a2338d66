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
  hypervisors = import ../lib/hypervisors.nix;
  replica = import ../guest/replica.nix { inherit lib; };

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
    ++ mapAttrsToList (other: fix: {
      assertion = !vm.stated.${other};
      message = ''
        ${option}.${other} is an option of microvm.nix's microvm.vms, and a Blixard VM does not have it.
        ${fix}
      '';
    }) (import ../lib/microvm-host-options.nix)
    ++ lib.optionals (given == 1 && vm.config == null) [
      {
        assertion =
          vm.scratchVolumes == [ ]
          && vm.unbridgedInterfaces == [ ]
          && !(vm.stated.clusterAddresses && vm.clusterAddresses);
        message = ''
          ${option} has finished runners, which scratchVolumes, unbridgedInterfaces and clusterAddresses cannot change.
          Use config, or remove these options.
        '';
      }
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
      ) vm.persistentVolumes;
      badScratch = lib.subtractLists (map (volume: volume.image) (
        lib.filter (volume: volume.autoCreate && !hasPrefix "/dev/" volume.image) microvm.volumes
      )) vm.scratchVolumes;
      # QEMU resolves a 9p source in the VM's working directory, where only volumes are kept.
      relativeShares = lib.filter (
        share: !hasPrefix "/" share.source && !(share.proto == "9p" && share.readOnly)
      ) microvm.shares;
      badUnbridged = lib.subtractLists (map (interface: interface.id) (
        lib.filter (interface: interface.type == "tap") microvm.interfaces
      )) vm.unbridgedInterfaces;
      uses = import ../lib/uses.nix { inherit lib; } vm microvm;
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
          Set ${option}.host to the name of that host. A VM can run on any host if its volumes have plain file names, it shares only ${builtins.storeDir}, and it has no passthrough devices.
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
        assertion = relativeShares == [ ];
        message = ''
          ${option}: the share "${(head relativeShares).tag}" has the relative source "${(head relativeShares).source}", and a VM has no directory of its own to resolve that in.
          Use an absolute path and set ${option}.host, or keep the data in a volume. Under microvm.nix the directory was /var/lib/microvms/NAME/${(head relativeShares).source}.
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

  # Two VMs of this manifest may meet on one host, and all of them on one network.
  identities = concatLists (
    mapAttrsToList (
      name: vm: genList (k: replica name vm k // { inherit (vm) host; }) vm.replicas
    ) guests
  );
  interfaces = concatMap (
    identity:
    map (
      interface:
      interface
      // {
        inherit (identity) host;
        vm = identity.hostName;
      }
    ) identity.interfaces
  ) identities;
  links = lib.filter (interface: interface.type != "user") interfaces;
  linksByName = groupBy (interface: interface.id) links;
  # VMs that are pinned to different hosts never meet.
  mayCollide =
    interface:
    interface.host == null
    || lib.any (
      other:
      other.vm != interface.vm
      && elem other.host [
        null
        interface.host
      ]
    ) linksByName.${interface.id};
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
      lib.filter mayCollide links
    ))
    (taken "share socket" "Give their shares different tags." (share: share.socket) (
      concatMap (
        identity:
        map (share: share // { vm = identity.hostName; }) (
          lib.filter (share: share.proto == "virtiofs") identity.shares
        )
      ) identities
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
  };
}
