# The static addresses that at least `least` replicas of a guest have on their networks.
{ lib }:
least: name: vm:
let
  inherit (import ../lib/glob.nix { inherit lib; }) matches patternsOf;
  guest = vm.evaluated.config;
  replicas = lib.genList (import ./identity.nix { inherit lib; } name vm) vm.replicas;

  # Whether a [Match] key matches a replica with these values. A negated key is not examined, and so matches none.
  allows =
    network: key: values:
    let
      patterns = map lib.toLower (patternsOf (network.matchConfig.${key} or [ ]));
    in
    patterns == [ ] || lib.any (pattern: lib.any (matches pattern) values) patterns;
  appliesTo =
    network: replica:
    let
      macs = map (interface: interface.mac) replica.interfaces;
    in
    allows network "Host" [ replica.hostName ]
    && allows network "MACAddress" macs
    && allows network "PermanentMACAddress" macs
    && !(network.matchConfig ? KernelCommandLine || network.matchConfig ? Credential);
  # networkd uses the first network that matches, in the order of their names.
  isOverridden =
    name: replica:
    lib.any (
      earlier:
      let
        network = networks.${earlier};
      in
      earlier < name && appliesTo network replica && !lib.all (appliesTo network) replicas
    ) (lib.attrNames networks);
  # The same address on the loopback is harmless.
  isCommon =
    name: network:
    network.matchConfig.Name or null != "lo"
    && lib.count (replica: appliesTo network replica && !isOverridden name replica) replicas >= least;

  ofNetwork =
    network:
    network.address
    ++ lib.toList (network.networkConfig.Address or [ ])
    ++ lib.concatMap (entry: lib.toList (entry.Address or [ ])) network.addresses;
  # With networkd, these are part of systemd.network.networks.
  scripted = lib.optionals (!guest.networking.useNetworkd) (
    lib.concatMap (interface: interface.ipv4.addresses ++ interface.ipv6.addresses) (
      lib.filter (interface: lib.hasPrefix "e" interface.name) (
        lib.attrValues guest.networking.interfaces
      )
    )
  );
  # networkd picks an address for these.
  isStatic = address: !lib.hasPrefix "0.0.0.0/" address && !lib.hasPrefix "::/" address;
  ofNics = (import ./guest-networks.nix { inherit lib; }).own guest;
  # The bridges, bonds and VLANs that a NIC connects to the outside.
  stacked = lib.concatMap (
    network:
    network.bridge
    ++ network.bond
    ++ network.vlan
    ++ lib.concatMap (key: lib.toList (network.networkConfig.${key} or [ ])) [
      "Bridge"
      "Bond"
      "VLAN"
    ]
  ) (lib.attrValues ofNics);
  isStacked =
    _: network:
    network.enable
    && lib.any (device: lib.elem device stacked) (patternsOf (network.matchConfig.Name or [ ]));
  networks = ofNics // lib.filterAttrs isStacked guest.systemd.network.networks;
  # With user networking, each replica has a network of its own.
  interfaces = guest.microvm.interfaces;
  isIsolated = interfaces != [ ] && lib.all (interface: interface.type == "user") interfaces;
in
lib.optionals (!isIsolated) (
  lib.filter isStatic (lib.concatMap ofNetwork (lib.attrValues (lib.filterAttrs isCommon networks)))
  ++ map (entry: "${entry.address}/${toString entry.prefixLength}") scripted
)
