# Returns why the static addresses of a VM with `image` cannot work. conflicts.nix compares them with those of other VMs.
{ cfg, lib }:
vm:
let
  inherit (lib) concatMap optional;
  inherit (import ../lib/ranges.nix { inherit lib; }) parseInterface plainAddresses;
  inherit (import ../image/devices.nix { inherit lib; }) staticIps;
  ips = staticIps vm.image;
  gateways = concatMap (interface: interface.gateway) vm.image.interfaces;
  isAmong = others: ip: lib.intersectLists (plainAddresses [ ip ]) (plainAddresses others) != [ ];
  isV6 = lib.hasInfix ":";
  gatewaysOf = concatMap (network: cfg.networks.${network}.gateway);
  reserved = gateways ++ lib.optionals (vm.router != true) (gatewaysOf (lib.attrNames cfg.networks));

  ofAddress =
    text:
    let
      inherit (parseInterface text) ip isSpecial;
    in
    optional (isSpecial ip || isAmong reserved ip) ''
      ${text} is a network, broadcast, loopback or multicast address, or that of a gateway.
      Use another address. If the VM is the gateway of a network, set its option router.
    ''
    # The first address of an IPv6 subnet is that of its routers.
    ++ map (gateway: ''
      the gateway ${gateway} is a network, broadcast, loopback or multicast address.
      Use the address of the router.
    '') (lib.filter (gateway: !isV6 gateway && isSpecial gateway) gateways);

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
++
  optional
    (!lib.allUnique (map isV6 (gateways ++ lib.optionals (gateways != [ ]) (gatewaysOf vm.addresses))))
    ''
      image.interfaces has several default gateways of one IP version, including those from the cluster.
      Keep one.
    ''
++ concatMap ofInterface vm.image.interfaces
