# Checks the VMs' services, and renders them for the manifest. host/services.nix has a host's part.
{ config, lib, ... }:
let
  inherit (lib) mkOption optional types;
  inherit (import ../image/devices.nix { inherit lib; }) hasCloudInit;
  cfg = config.services.blixard;
  declared = lib.filterAttrs (_: vm: vm.service.enable || vm.service.publish != [ ]) (
    lib.defaultTo { } cfg.vms
  );

  ofVm =
    name: vm:
    let
      inherit (vm.service) enable network;
      hasAddresses =
        if network == null then
          builtins.match "(tcp|http)://[0-9.]+([:/].*)?" (toString vm.ready) != null
        else
          lib.elem network vm.addresses;
    in
    map (text: "services.blixard.vms.${name}.service: ${text}") (
      optional (enable && !lib.elem network vm.network) ''
        enable requires a private network.
        Set the VM's network, or use service.publish without enable.
      ''
      ++ optional (enable && vm.image != null && !hasCloudInit vm.image) ''
        enable gives the guest a second address, which an image without cloud-init does not configure.
        Use service.publish without enable; other VMs reach those ports too.
      ''
      ++ optional (!enable && !hasAddresses) ''
        the addresses of the replicas are not known.
        Give the VM a private network or addresses from the cluster, or put its static IPv4 address into ready.
      ''
    );

  ports = lib.concatLists (
    lib.mapAttrsToList (name: vm: map (port: port // { inherit name; }) vm.service.publish) declared
  );
  floating = lib.unique (map (port: { inherit (port) address name; }) ports);
  duplicates =
    describe: entries:
    lib.mapAttrsToList (what: users: ''
      services.blixard.vms: ${what} is published more than once, by ${
        lib.concatMapStringsSep " and " (user: user.name) users
      }.
      Change one of them.
    '') (lib.filterAttrs (_: users: lib.length users > 1) (lib.groupBy describe entries));

  refusals =
    lib.concatLists (lib.mapAttrsToList ofVm declared)
    ++ duplicates (
      port: "port ${toString port.port}/${port.protocol} of ${lib.defaultTo "the hosts" port.address}"
    ) ports
    ++ duplicates (port: "the floating address ${port.address}") (
      lib.filter (port: port.address != null) floating
    );
in
{
  options.services.blixard.rendered.services = mkOption {
    type = types.attrsOf types.attrs;
    internal = true;
    readOnly = true;
    default =
      if cfg.vms == null then
        cfg.manifestFile.services or { }
      else
        lib.mapAttrs (
          _: vm: removeAttrs vm.service [ "enable" ] // { internal = vm.service.enable; }
        ) declared;
    description = "The services as written to the manifest.";
  };

  config.assertions = map (message: {
    assertion = false;
    inherit message;
  }) refusals;
  config.warnings = lib.mapAttrsToList (
    name: _:
    "services.blixard.vms.${name} has a service but no readiness check, so its replicas get connections while they boot. Set ready, for example to \"tcp://:80\"."
  ) (lib.filterAttrs (_: vm: vm.ready == null && !vm.notifies) declared);
}
