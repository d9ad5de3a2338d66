# Reports addresses, host ports and PCI devices that two VMs cannot share. identities.nix compares their identities.
{ config, lib, ... }:
let
  inherit (lib) concatMap filter;
  cfg = config.services.blixard;
  inherit (import ../lib/ranges.nix { inherit lib; }) plainAddresses singleAddresses split;
  inherit (import ../lib/private-networks.nix { inherit lib; }) bridgeOf;
  inherit (import ../lib/ports.nix { inherit lib; }) overlap;
  eachVm = import ../lib/each-vm.nix cfg;
  ofEachVm =
    claimsOf:
    lib.concatLists (
      lib.mapAttrsToList (name: vm: map (claim: claim // { inherit name; }) (claimsOf vm)) cfg.summaries
    );
  # Compares only claims with the same key, because a VM may have thousands.
  pairs =
    key: conflict: claims:
    let
      groups = lib.groupBy key claims;
    in
    concatMap (
      a: map (b: { inherit a b; }) (filter (b: a.name < b.name && conflict a b) groups.${key a})
    ) claims;

  # The cluster identifies a VM by its declared addresses, so these are unique across all LANs.
  staticAddressesOf =
    name: vm:
    let
      configured = lib.optionals (vm.config != null) (
        import ../guest/common-addresses.nix { inherit lib; } 1 name vm
      );
      own = plainAddresses (map (text: lib.head (lib.splitString "/" text)) configured);
      declared = singleAddresses vm.firewall.addresses;
      # The cluster's address takes the place of the guest's own.
      lans = lib.subtractLists (vm.addresses ++ map bridgeOf vm.network) (
        import ../lib/lans.nix { inherit lib; } vm
      );
    in
    map (ip: {
      inherit ip lans;
      isDeclared = lib.elem ip declared;
    }) (lib.unique (own ++ declared));
  addresses = ofEachVm (vm: vm.staticAddresses);
  # lib.mkManifest has no host settings, so there the default bridge may be any.
  isDefault = lan: cfg.settings.vms.bridge or lan == lan;
  isOn =
    claim: lan:
    lib.any (
      own: own == lan || own == "default" && isDefault lan || lan == "default" && isDefault own
    ) claim.lans;

  ofPair =
    { a, b }:
    let
      isError = a.isDeclared && b.isDeclared;
      exception =
        if isError then
          ", even on different LANs: firewalls and anti-spoofing identify a VM by its address"
        else
          ", or name their bridges if they are on different LANs";
    in
    lib.optional (isError || lib.any (isOn a) b.lans) {
      inherit isError;
      message = ''
        services.blixard.vms: ${a.name} and ${b.name} both have the address ${a.ip}.
        Give each its own${exception}.
      '';
    };
  ofRanges =
    claim:
    let
      networks = lib.filterAttrs (lan: _: claim.isDeclared || isOn claim lan) cfg.rendered.networks;
    in
    map (range: {
      isError = claim.isDeclared;
      message = ''
        services.blixard.vms.${claim.name}: its address ${claim.ip} is in the range ${range}, so hosts drop its packets, and the cluster may assign it to another VM.
        Use an address outside the range, or remove it from the guest to get one from the cluster.
      '';
    }) (filter (range: split [ claim.ip ] range != null) (lib.concatLists (lib.attrValues networks)));
  floating = filter (published: published.address != null) (ofEachVm (vm: vm.service.publish or [ ]));
  ofFloating =
    claim:
    map (published: {
      isError = claim.isDeclared;
      message = ''
        services.blixard.vms.${claim.name}: its address ${claim.ip} is a floating address of ${published.name}.
        Change one of them.
      '';
    }) (lib.take 1 (filter (published: published.address == claim.ip) floating));
  ofAddresses = lib.partition (conflict: conflict.isError) (
    concatMap ofPair (pairs (claim: claim.ip) (_: _: true) addresses)
    ++ concatMap (claim: ofRanges claim ++ ofFloating claim) addresses
  );

  forwardedPortsOf =
    vm:
    map (forward: {
      inherit (forward.host) address port;
      inherit (vm) host requires;
      inherit (vm.placement) antiAffinity;
      protocol = forward.proto;
    }) (filter (forward: forward.from == "host") vm.evaluated.config.microvm.forwardPorts or [ ]);
  forwardedPorts = ofEachVm (vm: vm.forwardedPorts);
  publishedPorts = ofEachVm (
    vm:
    concatMap (
      published:
      map (port: {
        inherit port;
        inherit (published) guestPort protocol;
        address = "";
        host = null;
        requires = { };
      }) (filter (overlap published.port) (lib.unique (lib.catAttrs "port" forwardedPorts)))
    ) (filter (published: published.address == null) vm.service.publish or [ ])
  );
  overlaps =
    wildcards: a: b:
    a == b || lib.elem a wildcards || lib.elem b wildcards;
  avoids = a: b: !(a ? guestPort || b ? guestPort) && lib.elem b.name a.antiAffinity;
  sharePort =
    a: b:
    a.protocol == b.protocol
    && overlaps [ "" "0.0.0.0" ] a.address b.address
    && overlaps [ null ] a.host b.host
    && lib.intersectAttrs a.requires b.requires == lib.intersectAttrs b.requires a.requires
    && !avoids a b
    && !avoids b a;
  samePorts = map ({ a, b }: ''
    services.blixard.vms: ${a.name} and ${b.name} both use port ${toString a.port}/${a.protocol} of their host, where only one of them can have it.
    Change one of the ports.
  '') (pairs (claim: toString claim.port) sharePort (forwardedPorts ++ publishedPorts));

  # Only a warning, because two VMs may take turns.
  devices = ofEachVm (
    vm:
    map (address: {
      inherit address;
      inherit (vm) host;
    }) vm.uses.pci or [ ]
  );
  sameDevices = map ({ a, b }: ''
    services.blixard.vms: ${a.name} and ${b.name} both use the PCI device ${a.address} of ${a.host}, so one fails to start while the other runs.
    Remove it from the microvm.devices of one, or keep one stopped.
  '') (pairs (claim: claim.address) (a: b: a.host == b.host) devices);
in
{
  options.services.blixard.rendered.claims = lib.mkOption {
    type = lib.types.raw;
    internal = true;
    readOnly = true;
    default =
      if cfg.vms == null then cfg.manifestFile.claims or { } else { inherit addresses forwardedPorts; };
    description = "The VMs' static addresses and forwarded ports, which each host compares with its own.";
  };

  config = {
    services.blixard.ownParts = eachVm (
      name: vm: {
        summary.staticAddresses = staticAddressesOf name vm;
        summary.forwardedPorts = forwardedPortsOf vm;
      }
    );
    assertions = lib.mkIf (cfg.enable or true) (
      map (conflict: {
        assertion = false;
        inherit (conflict) message;
      }) ofAddresses.right
    );
    warnings = lib.mkIf (cfg.enable or true) (
      map (conflict: conflict.message) ofAddresses.wrong ++ samePorts ++ sameDevices
    );
  };
}
