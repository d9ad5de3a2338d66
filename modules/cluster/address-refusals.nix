# Returns why the static addresses of a VM with `image` cannot work.
{ cfg, lib }:
name: vm:
let
  inherit (lib) concatMap optional;
  inherit (import ../lib/ranges.nix { inherit lib; }) parseInterface plainAddresses split;
  ips = (import ../image/devices.nix { inherit lib; }).staticIps vm.image;
  ranges = lib.concatLists (lib.attrValues cfg.rendered.networks);
  gateways = concatMap (interface: interface.gateway) vm.image.interfaces;
  isAmong = others: ip: lib.intersectLists (plainAddresses [ ip ]) (plainAddresses others) != [ ];
  isV6 = lib.hasInfix ":";

  ofAddress =
    text:
    let
      inherit (parseInterface text) ip isSpecial;
      owners = lib.filterAttrs (other: own: other != name && isAmong own.firewall.addresses ip) cfg.vms;
    in
    optional (isSpecial || isAmong gateways ip) ''
      ${text} is the address of its network, its broadcast address, or its gateway.
      Use another address.
    ''
    ++ map (other: ''
      ${ip} is also an address of the VM ${other}.
      Give each VM its own.
    '') (lib.attrNames owners)
    ++ map (range: ''
      ${ip} is in the range ${range}, from which the cluster assigns addresses.
      Use an address outside the range.
    '') (lib.filter (range: split [ ip ] range != null) ranges);

  ofInterface =
    {
      addresses,
      gateway,
      dns,
      ...
    }:
    optional
      (addresses == [ ] && dns != [ ] || lib.subtractLists (map isV6 addresses) (map isV6 gateway) != [ ])
      ''
        an interface has a gateway or DNS servers, but no static address for them.
        Set its addresses, or remove its gateway and dns.
      ''
    ++ concatMap ofAddress addresses;
in
optional (ips != [ ] && vm.replicas > 1) ''
  its ${toString vm.replicas} replicas cannot all have the address ${lib.head ips}.
  Declare one VM for each address, or let the cluster assign them.
''
++ optional (lib.length ips > 16 || !lib.allUnique (plainAddresses ips)) ''
  image.interfaces repeats an address, or has more than 16.
  Remove some.
''
++ optional (!lib.allUnique (map isV6 gateways)) ''
  image.interfaces has several default gateways of one IP version.
  Keep one.
''
++ concatMap ofInterface vm.image.interfaces
