# Evaluates microvm.nix guest configurations and builds their runners.
{
  cfg,
  lib,
  pkgs,
}:
let
  inherit (lib) genList mkOption;
  replica = import ./replica.nix { inherit lib; };
  createVolumes = import ./create-volumes.nix {
    inherit lib;
    microvmSource = cfg.microvm;
  };
  names = import ../lib/replica-names.nix { inherit lib; };
  private = import ../lib/private-networks.nix { inherit lib; };

  buildRunners =
    name: vm:
    genList (
      k:
      let
        guest = vm.evaluated;
        own = createVolumes vm (replica name vm k);
        addressed = lib.filter (interface: networkOf vm interface != null) own.interfaces;
      in
      (import (cfg.microvm + "/lib") { inherit lib; }).buildRunner {
        inherit (guest) pkgs;
        inherit (guest.config.system.build) toplevel;
        microvmConfig =
          own
          // lib.optionalAttrs (guest.config.blixard.networks != [ ]) {
            binScripts = own.binScripts // {
              blixard-addresses = lib.concatLines (
                map (interface: "#: ${interface.mac} ${interface.id}") addressed
              );
            };
          };
      }
    ) vm.replicas;

  # The network in which the cluster assigns an address to an interface, or null.
  networkOf =
    vm: interface:
    let
      name = if interface.bridge or null == null then "default" else interface.bridge;
      privateName = private.networkOf vm interface;
    in
    if privateName != null && cfg.rendered.privateNetworks ? ${privateName} then
      privateName
    else if
      lib.elem interface.type [
        "bridge"
        "tap"
      ]
      && cfg.rendered.networks ? ${name}
      && vm.clusterAddresses
      && interface.addresses or [ ] == [ ]
    then
      name
    else
      null;
  # The networks in which a VM gets addresses, in the order of its interfaces.
  networksOf =
    vm:
    let
      bridged = lib.filter (
        interface: !lib.elem interface.id vm.unbridgedInterfaces
      ) vm.evaluated.config.microvm.interfaces;
    in
    lib.remove null (map (networkOf vm) bridged);
  # What a guest configures for an interface in a network, apart from its address.
  settingsOf =
    name:
    let
      network = cfg.networks.${name};
    in
    if network.private == null then network else private.guestSettings name network.private;

  evaluate =
    name: vm:
    let
      microvmModule = cfg.microvm + "/nixos-modules/microvm";
      evaluateWith = evaluateModules name vm;
      guest = evaluateWith [ microvmModule ];
      unchecked = {
        _module.check = false;
      };
      declaresMicrovm = guest: (builtins.tryEval (guest.options ? microvm.mem.type)).value;
      # Any other error must get the module system's own message.
      importsOtherVersion =
        !declaresMicrovm guest
        && declaresMicrovm (evaluateWith [ unchecked ])
        && !declaresMicrovm (evaluateWith [
          microvmModule
          unchecked
        ]);
    in
    if cfg.microvm == null then
      throw ''
        services.blixard.vms.${name}.config is a microvm.nix guest, but services.blixard.microvm is not set.
        Import the flake's nixosModules.default, or set services.blixard.microvm to microvm.nix's source.
      ''
    else if importsOtherVersion then
      throw ''
        services.blixard.vms.${name}.config imports a different version of microvm.nix than the one that Blixard adds to every VM.
        Remove that import, or set services.blixard.microvm to the source of that version.
      ''
    else
      withRootVolume guest;

  # The volume is last and is mounted by its label, so no other volume changes its drive letter.
  withRootVolume =
    guest:
    guest
    // {
      config = guest.config // {
        microvm = guest.config.microvm // {
          volumes = guest.config.microvm.volumes ++ guest.config.blixard.rootVolumes;
        };
      };
    };

  evaluateModules =
    name: vm: baseModules:
    let
      # A guest without a package set imports the host's nixpkgs, with its own nixpkgs options.
      nixpkgs = lib.defaultTo pkgs vm.pkgs;
      isAarch64 = vm.guestSystem == "aarch64-linux";
    in
    import (nixpkgs.path + "/nixos/lib/eval-config.nix") {
      inherit lib;
      inherit (vm) pkgs;
      specialArgs = cfg.vmDefaults.specialArgs // vm.specialArgs;
      inherit (nixpkgs.stdenv.hostPlatform) system;
      prefix = [
        "services"
        "blixard"
        "vms"
        name
        "config"
      ];
      modules = baseModules ++ [
        {
          networking.hostName = lib.mkDefault name;
          # Every replica gets its own host name when it starts, and /etc/hostname would sometimes win over that.
          environment.etc.hostname.enable = lib.mkDefault false;
          microvm.machineId = lib.mkDefault null;
          microvm.hypervisor = lib.mkIf vm.stated.hypervisor (lib.mkOverride 10 vm.hypervisor);
        }
        {
          # The unit already sandboxes the hypervisor, and does not allow it to create namespaces.
          microvm.crosvm.extraArgs = [ "--disable-sandbox" ];
          # The host also requests a shutdown with Ctrl-Alt-Del, and this machine type has no keyboard by default.
          microvm.qemu.extraArgs = lib.optionals isAarch64 [
            "-device"
            "virtio-keyboard-pci"
          ];
          boot.kernelModules = lib.optional isAarch64 "virtio_input";
        }
        {
          # These are printed with the host's own messages, so they must name the VM.
          options.warnings = mkOption { apply = map (text: "services.blixard.vms.${name}: ${text}"); };
          options.assertions = mkOption {
            apply = map (each: each // { message = "services.blixard.vms.${name}: ${each.message}"; });
          };
        }
        {
          imports = lib.optionals vm.guestModule [
            ./login.nix
            ./private-login.nix
          ];
        }
        ./addresses.nix
        (import ./cpu-model.nix vm.cpuModel)
        ./credentials.nix
        ./grow-volumes.nix
        ./saved-files.nix
        ./early-files.nix
        ./host-keys.nix
        ./memory-size.nix
        (import ./published-ports.nix vm)
        (import ./root-volume.nix {
          isWanted = vm.wantsRootVolume;
          sizeMiB = vm.rootMiB;
        })
        ./store-disk.nix
        ./user-ids.nix
        {
          blixard = {
            inherit (vm) credentials savedFiles scratchVolumes;
            networks = map settingsOf (networksOf vm);
          };
          # Last, so that the guest's own interfaces keep their order.
          microvm.interfaces = lib.mkIf (vm.network != [ ]) (
            lib.mkAfter (
              lib.imap0 (position: network: {
                type = "bridge";
                id = names.interfaceName "vp-${name}" position;
                bridge = private.bridgeOf network;
                mac = names.defaultMac name network;
              }) vm.network
            )
          );
        }
        cfg.vmDefaults.config
        vm.config
      ];
    };
in
{
  inherit
    buildRunners
    evaluate
    networkOf
    networksOf
    settingsOf
    ;
}
