# Warns of addresses and host ports that two VMs cannot share. assertions.nix compares their identities.
{ config, lib, ... }:
let
  inherit (lib) concatMap filter;
  cfg = config.services.blixard;
  inherit (import ../lib/ranges.nix { inherit lib; }) plainAddresses split;
  ofEachVm =
    claimsOf:
    lib.concatLists (
      lib.mapAttrsToList (name: vm: map (claim: claim // { inherit name vm; }) (claimsOf name vm)) cfg.vms
    );
  pairs =
    conflict: claims:
    concatMap (
      a: map (b: { inherit a b; }) (filter (b: a.name < b.name && conflict a b) claims)
    ) claims;

  addresses = ofEachVm (
    name: vm:
    let
      configured = lib.optionals (vm.config != null) (
        import ../guest/common-addresses.nix { inherit lib; } 1 name vm
      );
      ips = map (text: lib.head (lib.splitString "/" text)) configured ++ vm.firewall.addresses;
      # The cluster's address takes the place of the guest's own.
      lans = lib.subtractLists (vm.addresses ++ map bridgeOf vm.network) (
        import ../lib/lans.nix { inherit lib; } vm
      );
    in
    map (ip: { inherit ip lans; }) (lib.unique (plainAddresses ips))
  );
  inherit (import ../lib/private-networks.nix { inherit lib; }) bridgeOf;
  sameAddresses = map ({ a, b }: ''
    services.blixard.vms: ${a.name} and ${b.name} both have the address ${a.ip}.
    Give each its own.
  '') (pairs (a: b: a.ip == b.ip && lib.intersectLists a.lans b.lans != [ ]) addresses);
  inRanges = concatMap (
    {
      ip,
      lans,
      name,
      ...
    }:
    map
      (range: ''
        services.blixard.vms.${name}: its address ${ip} is in the range ${range}, so hosts drop its packets, and the cluster may assign it to another VM.
        Use an address outside the range, or remove it from the guest to get one from the cluster.
      '')
      (
        filter (range: split [ ip ] range != null) (
          concatMap (lan: cfg.rendered.networks.${lan} or [ ]) lans
        )
      )
  ) addresses;

  ports = ofEachVm (
    _: vm:
    map (forward: {
      inherit (forward.host) address port;
      inherit (vm) host;
      protocol = forward.proto;
    }) (filter (forward: forward.from == "host") vm.evaluated.config.microvm.forwardPorts or [ ])
    ++ map (
      published:
      published
      // {
        address = "";
        host = null;
      }
    ) (filter (published: published.address == null) vm.service.publish)
  );
  overlaps =
    wildcards: a: b:
    a == b || lib.elem a wildcards || lib.elem b wildcards;
  avoids = a: b: lib.elem b.name a.vm.placement.antiAffinity && !(a ? guestPort || b ? guestPort);
  sharePort =
    a: b:
    a.port == b.port
    && a.protocol == b.protocol
    && overlaps [ "" "0.0.0.0" ] a.address b.address
    && overlaps [ null ] a.host b.host
    && !avoids a b
    && !avoids b a;
  samePorts = map ({ a, b }: ''
    services.blixard.vms: ${a.name} and ${b.name} both use port ${toString a.port}/${a.protocol} of their host, where only one of them can have it.
    Change one of the ports.
  '') (pairs sharePort ports);
in
{
  config.warnings = lib.mkIf (cfg.enable or true && cfg.vms != null) (
    sameAddresses ++ inRanges ++ samePorts
  );
}
