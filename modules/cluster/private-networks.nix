# Checks the private networks, and renders them for the manifest. host/tunnel.nix has a host's part.
{ config, lib, ... }:
let
  inherit (lib) mkOption optional types;
  inherit (import ../lib/private-networks.nix { inherit lib; }) capacity overlaps;
  cfg = config.services.blixard;
  eachVm = import ../lib/each-vm.nix cfg;
  declared = lib.filterAttrs (_: network: network.private != null) cfg.networks;

  ofNetwork =
    name: network:
    let
      inherit (network.private) subnet;
      rangesOf = other: other.addresses ++ optional (other.private != null) other.private.subnet;
      overlapping = lib.filterAttrs (_: other: lib.any (overlaps subnet) (rangesOf other)) (
        removeAttrs cfg.networks [ name ]
      );
      instances = lib.foldlAttrs (
        sum: _: vm:
        sum
        + vm.replicas * lib.count (own: own == name) vm.privateNetworks
        + (if vm.service.enable or false && vm.service.network == name then 1 else 0)
      ) 0 cfg.summaries;
    in
    optional (name == "default" || builtins.match "[a-z0-9]([a-z0-9-]{0,10}[a-z0-9])?" name == null) ''
      this is not a valid name for a private network.
      Use 1 to 12 characters from a-z, 0-9 and "-", other than "default".
    ''
    ++ optional (network.addresses ++ network.gateway ++ network.dns != [ ] || network.antiSpoofing) ''
      a private network has its own addresses, gateway, DNS server and anti-spoofing.
      Remove those options, which are for a LAN.
    ''
    ++ optional (overlapping != { }) ''
      the subnet ${subnet} overlaps the network ${lib.head (lib.attrNames overlapping)}.
      Choose another subnet.
    ''
    ++ optional (instances > capacity subnet) ''
      the subnet ${subnet} has room for ${toString (capacity subnet)} instances and services, but ${toString instances} are declared.
      Choose a shorter prefix.
    '';

  ofVm =
    vm:
    map (name: ''
      there is no private network "${name}".
      Set services.blixard.networks.${name}.private.subnet. For a LAN, declare an interface on its bridge instead.
    '') (lib.subtractLists (lib.attrNames declared) vm.network)
    ++ optional (vm.network != [ ] && vm.config == null && vm.image == null) ''
      the option network cannot add an interface to prebuilt runners.
      Declare the VM with config or image, or set its option network = [ ].
    '';

  # Defaults are omitted, so that an unchanged declaration keeps its manifest.
  render =
    private:
    let
      hostPorts = lib.filterAttrs (_: ports: ports != [ ]) private.hostPorts;
    in
    removeAttrs private [ "hostPorts" ] // lib.optionalAttrs (hostPorts != { }) { inherit hostPorts; };

  refusals = lib.concatLists (
    lib.mapAttrsToList (
      name: network: map (text: "services.blixard.networks.${name}: ${text}") (ofNetwork name network)
    ) declared
  );
in
{
  options.services.blixard = {
    rendered.privateNetworks = mkOption {
      type = types.attrsOf types.attrs;
      internal = true;
      readOnly = true;
      default =
        if cfg.vms == null then
          cfg.manifestFile.privateNetworks or { }
        else
          lib.mapAttrs (_: network: render network.private) declared;
      description = "The private networks as written to the manifest.";
    };
  };

  config.services.blixard.ownParts = eachVm (
    name: vm: { refusals = map (text: "services.blixard.vms.${name}: ${text}") (ofVm vm); }
  );
  config.assertions = map (message: {
    assertion = false;
    inherit message;
  }) refusals;
}
