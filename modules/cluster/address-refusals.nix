# Returns why the static addresses of a VM with `image` cannot work.
{ cfg, lib }:
name: vm:
let
  inherit (lib) concatMap optional;
  inherit (import ../lib/ranges.nix { inherit lib; }) parseInterface plainAddresses split;
  inherit (import ../image/devices.nix { inherit lib; }) staticIps;
  ips = staticIps vm.image;
  ranges = lib.concatLists (lib.attrValues cfg.rendered.networks);
  gateways = concatMap (interface: interface.gateway) vm.image.interfaces;
  isAmong = others: ip: lib.intersectLists (plainAddresses [ ip ]) (plainAddresses others) != [ ];
  isV6 = lib.hasInfix ":";
  withoutLength = text: lib.removeSuffix (if isV6 text then "/128" else "/32") text;
  # Each pair is reported once.
  isReportedHere = other: own: other < name || staticIps own.image == [ ];
  gatewaysOf = concatMap (network: cfg.networks.${network}.gateway);
  # lib.mkManifest has no host settings.
  servers = map (server: lib.last (lib.splitString "@" server)) cfg.settings.cluster.servers or [ ];
  reserved =
    gateways ++ lib.optionals (vm.router != true) (gatewaysOf (lib.attrNames cfg.networks)) ++ servers;

  ofAddress =
    text:
    let
      inherit (parseInterface text) ip isSpecial;
      owners = lib.filterAttrs (
        other: own: isReportedHere other own && isAmong (map withoutLength own.firewall.addresses) ip
      ) cfg.vms;
    in
    optional (isSpecial || isAmong reserved ip) ''
      ${text} is a network, broadcast, loopback or multicast address, or that of a gateway or a host.
      Use another address. If the VM is the gateway of a network, set its option router.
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
++
  optional
    (!lib.allUnique (map isV6 (gateways ++ lib.optionals (gateways != [ ]) (gatewaysOf vm.addresses))))
    ''
      image.interfaces has several default gateways of one IP version, including those from the cluster.
      Keep one.
    ''
++ concatMap ofInterface vm.image.interfaces
