# Checks the VMs' services, and renders them for the manifest. host/services.nix has a host's part.
{ config, lib, ... }:
let
  inherit (lib) mkOption optional types;
  inherit (import ../image/devices.nix { inherit lib; }) hasCloudInit;
  cfg = config.services.blixard;
  inherit (import ../lib/ports.nix { inherit lib; }) bounds overlap;
  eachVm = import ../lib/each-vm.nix cfg;
  hasService = vm: vm.service.enable || vm.service.publish != [ ];
  # The summaries of the VMs that have a service.
  declared = lib.filterAttrs (_: vm: vm.service != null) cfg.summaries;

  keepsClients = service: service.keepClientAddress == true;
  floatingAddressesOf =
    service: lib.remove null (lib.unique (lib.catAttrs "address" service.publish));
  hasNat = network: cfg.networks.${network}.private.nat or false;
  # Any other interface with a gateway could take the replies past the host.
  leavesByItsHost =
    vm:
    let
      interfaces =
        if vm.config != null then vm.evaluated.config.microvm.interfaces else vm.image.interfaces or [ ];
    in
    lib.filter hasNat vm.network == [ vm.service.network ]
    && lib.length interfaces <= lib.length vm.network;

  ofPort =
    { port, guestPort, ... }:
    let
      inherit (bounds port) first last;
    in
    optional (lib.isString port && !(1 <= first && first < last && last <= 65535)) ''
      "${port}" is not a range of ports.
      Write the lower port first, and a single port as a number.
    ''
    ++ optional ((lib.isString port || lib.isString guestPort) && guestPort != port) ''
      the ports of a range keep their numbers, so ${toString port} cannot lead to ${toString guestPort}.
      Remove guestPort.
    '';

  # Servers of DNS and SMTP usually trust their own subnet.
  trustingPorts = {
    udp = [ 53 ];
    tcp = [
      25
      53
      465
      587
    ];
  };
  trustsNeighbours =
    published:
    lib.any (
      port: overlap port published.port || overlap port published.guestPort
    ) trustingPorts.${published.protocol};

  ofSources =
    vm:
    let
      inherit (vm.service) outboundAddress;
    in
    optional (vm.service.keepClientAddress == null && lib.any trustsNeighbours vm.service.publish) ''
      the VM publishes SMTP or DNS, and every client would look like a neighbour in its subnet, which can make it an open relay or resolver.
      Set service.keepClientAddress = true, which requires a private network, or false if the server trusts no address.
    ''
    ++ optional ((keepsClients vm.service || outboundAddress != null) && !leavesByItsHost vm) ''
      keepClientAddress and outboundAddress require that all traffic with the outside passes the VM's host.
      Give the VM exactly one private network with NAT, which is that of the service, and no interface on a LAN.
    ''
    ++ optional (outboundAddress != null && vm.replicas > 1) ''
      outboundAddress requires one replica, because the address is on one host.
      Remove the option, or send through another VM that has it.
    ''
    ++
      optional (outboundAddress != null && !lib.elem outboundAddress (floatingAddressesOf vm.service))
        ''
          outboundAddress is not one of the VM's floating addresses.
          Publish a port on ${outboundAddress}.
        '';

  ofLoginPort =
    vm:
    let
      script =
        if vm.config != null then
          vm.evaluated.config.microvm.binScripts.blixard-login-port or null
        else
          null;
      port = lib.removePrefix "#: " (lib.trim script);
      leadsThere = published: published.protocol == "tcp" && overlap port published.guestPort;
    in
    optional (vm.service.publish != [ ] && script != null && lib.any leadsThere vm.service.publish) ''
      TCP port ${port} of the guest has the SSH server that only its host may reach.
      Publish another port, or enable services.openssh in the guest, which moves that server to port 22.
    '';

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
      ++ optional (!enable && vm.service.publish != [ ] && !hasAddresses) ''
        the addresses of the replicas are not known.
        Give the VM a private network or addresses from the cluster, or put its static IPv4 address into ready.
      ''
      ++ lib.concatMap ofPort vm.service.publish
      ++ ofSources vm
      ++ ofLoginPort vm
    );

  ports = lib.concatLists (
    lib.mapAttrsToList (
      name: vm: map (port: port // bounds port.port // { inherit name; }) vm.service.publish
    ) declared
  );
  # If any two overlap, so do two neighbours in this order.
  overlaps =
    place: entries:
    let
      sorted = lib.sort (a: b: a.first < b.first) entries;
    in
    lib.concatLists (
      lib.zipListsWith (
        a: b:
        optional (b.first <= a.last) ''
          services.blixard.vms: port ${toString b.first}/${place} is published more than once, by ${a.name} and ${b.name}.
          Change one of them.
        ''
      ) sorted (lib.tail sorted)
    );

  # The VMs of each floating address that has several.
  shared = lib.filterAttrs (_: names: lib.length names > 1) (
    lib.zipAttrs (
      lib.mapAttrsToList (name: vm: lib.genAttrs (floatingAddressesOf vm.service) (_: name)) declared
    )
  );
  ofShared =
    address: names:
    let
      serviceOf = name: declared.${name}.service;
      leading = lib.filter (
        name: keepsClients (serviceOf name) || (serviceOf name).outboundAddress == address
      ) names;
      policies = lib.unique (map (name: (serviceOf name).failover) names);
    in
    optional (lib.length leading > 1) ''
      services.blixard.vms: the floating address ${address} cannot follow ${lib.concatStringsSep " and " leading}, which may be on different hosts.
      Set keepClientAddress or outboundAddress for only one of them, or give each its own address.
    ''
    ++ optional (lib.length policies > 1) ''
      services.blixard.vms: ${lib.concatStringsSep " and " names} share the floating address ${address}, but differ in service.failover.
      Set the same for all.
    '';

  refusals =
    lib.concatLists (
      lib.mapAttrsToList overlaps (
        lib.groupBy (port: "${port.protocol} of ${lib.defaultTo "the hosts" port.address}") ports
      )
    )
    ++ lib.concatLists (lib.mapAttrsToList ofShared shared);

  warningsOf =
    name: vm:
    optional (vm.ready == null && !vm.notifies)
      "services.blixard.vms.${name} has a service but no readiness check, so its replicas get connections while they boot. Set ready, for example to \"tcp://:80\".";

  renderPort =
    published:
    let
      inherit (bounds published.port) first last;
    in
    published
    // lib.optionalAttrs (lib.isString published.port) {
      port = first;
      guestPort = first;
      lastPort = last;
    };
  # Defaults are omitted, so that an unchanged declaration keeps its manifest.
  render =
    name:
    { service, ... }:
    {
      inherit (service) failover leaveSeconds network;
      internal = service.enable;
      publish = map renderPort service.publish;
    }
    // lib.optionalAttrs (keepsClients service) { keepClientAddress = true; }
    // lib.optionalAttrs (service.outboundAddress != null) { inherit (service) outboundAddress; }
    // lib.optionalAttrs (lib.any (lib.elem name) (lib.attrValues shared)) { sharesAddresses = true; };
in
{
  options.services.blixard.rendered.services = mkOption {
    type = types.attrsOf types.attrs;
    internal = true;
    readOnly = true;
    default =
      if cfg.vms == null then cfg.manifestFile.services or { } else lib.mapAttrs render declared;
    description = "The services as written to the manifest.";
  };

  config.services.blixard.ownParts = eachVm (
    name: vm: {
      summary.service = if hasService vm then vm.service else null;
      refusals = ofVm name vm;
      warnings = lib.optionals (hasService vm) (warningsOf name vm);
    }
  );
  config.assertions = map (message: {
    assertion = false;
    inherit message;
  }) refusals;
}
