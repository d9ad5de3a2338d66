# The options of networks, and the address ranges of LANs.
{ config, lib, ... }:
let
  inherit (lib) literalMD mkOption types;
  servers =
    what: example:
    mkOption {
      type = types.listOf types.str;
      default = [ ];
      inherit example;
      description = "${what} for the VMs that get an address in this network.";
    };

  private.options = {
    subnet = mkOption {
      type = types.strMatching "([0-9]{1,3}\\.){3}0/(1[6-9]|2[0-4])" // {
        description = "IPv4 subnet from /16 to /24";
      };
      example = "10.80.0.0/24";
      description = ''
        Subnet within 10.0.0.0/8, 172.16.0.0/12 or 192.168.0.0/16 that no host uses or routes to otherwise. A /24 has
        room for 189 instances and services. After a change, VMs whose address no longer fits are disconnected until they
        restart.
      '';
    };
    nat = mkOption {
      type = types.bool;
      default = true;
      description = "Whether guests can connect to the outside, from the address of their host.";
    };
    hostPorts = lib.genAttrs [ "tcp" "udp" ] (
      protocol:
      mkOption {
        type = types.listOf (types.ints.between 1 65535);
        default = [ ];
        example = [ 443 ];
        description = ''
          ${lib.toUpper protocol} ports of the hosts' own programs that guests may connect to, on any host and even without NAT. The
          hosts' firewalls must open them. Blixard's own ports are refused. A change restarts no VM.
        '';
      }
    );
    mtu = mkOption {
      type = types.ints.between 576 8870;
      default = 1370;
      description = ''
        MTU of the guests: at most that of the paths between the hosts, less 110 over IPv4 or 130 over IPv6.
        {command}`blixard status` names the right value if this one is too large. A change restarts NixOS and cloud-init guests.
      '';
    };
  };

  cfg = config.services.blixard;
  inherit (import ../lib/ranges.nix { inherit lib; }) plainAddresses split;

  # The manifest has one range for each IP version and knows no gateways, so a range is narrowed to leave them out. The lowest part
  # is kept, because the cluster assigns the lowest addresses first.
  gateways = lib.unique (lib.concatMap (network: network.gateway) (lib.attrValues cfg.networks));
  # A DNS server may be one of the VMs, which must keep its address. It therefore causes only a warning.
  dnsServers = lib.unique (lib.concatMap (network: network.dns) (lib.attrValues cfg.networks));
  dnsWarnings = lib.concatLists (
    lib.mapAttrsToList (
      name:
      lib.concatMap (
        range:
        let
          result = split dnsServers range;
        in
        lib.optional (result != null)
          "services.blixard.networks.${name}.addresses: the range ${range} contains a DNS server (${toString result.servers}), whose address may be assigned to a VM. Unless that server is one of the VMs, declare a range without it."
      )
    ) cfg.rendered.networks
  );
  assignable =
    range:
    let
      parts = (split gateways range).parts or [ ];
    in
    if parts == [ ] then range else (lib.head parts).text;

  # The number of declared interfaces that get an address in a network.
  demand =
    name:
    lib.foldl' (sum: vm: sum + vm.replicas * lib.count (own: own == name) vm.addressedNetworks) 0 (
      lib.attrValues cfg.summaries
    );
  narrowed = lib.concatLists (
    lib.mapAttrsToList (
      name: network:
      lib.concatMap (
        range:
        let
          result = split gateways range;
        in
        lib.optional (result != null) {
          inherit name;
          inherit (result) parts;
          problem = "services.blixard.networks.${name}.addresses: the range ${range} contains a gateway (${toString result.servers})";
        }
      ) network.addresses
    ) cfg.networks
  );
  choices = parts: lib.concatMapStringsSep " or " (part: part.text) parts;
in
{
  options.services.blixard.names = mkOption {
    type = types.bool;
    default = cfg.rendered.networks != { };
    defaultText = literalMD "whether any of {option}`services.blixard.networks` has `addresses`";
    description = ''
      Whether this host publishes the names of its VMs, such as `web-0.local`, by multicast DNS on its bridges. A name
      is published in networks where the cluster assigns the VM an address and this host also has an address.
    '';
  };
  options.services.blixard.networks = mkOption {
    type = types.attrsOf (
      types.submodule (
        { options, ... }: {
          options = {
            addresses = mkOption {
              type = types.nullOr (
                types.nonEmptyListOf (types.strMatching "[0-9a-fA-F.:]+-[0-9a-fA-F.:]+/[0-9]{1,3}")
              );
              apply = lib.defaultTo [ ];
              default = null;
              example = [
                "10.0.0.100-10.0.0.199/24"
                "fd00::100-fd00::1ff/64"
              ];
              description = ''
                An IPv4 address range, an IPv6 address range, or one of each, with the network's prefix length. No other
                machine may use these addresses, so exclude them from DHCP. VMs are never assigned the network address,
                the broadcast address, or the address of a host or gateway.
              '';
            };
            gateway = servers "Gateways" [ "10.0.0.254" ];
            dns = servers "DNS servers" [ "10.0.0.254" ];
            private = mkOption {
              type = types.nullOr (types.submodule private);
              default = null;
              example.subnet = "10.80.0.0/24";
              description = ''
                Makes this a private network, which needs no bridge and no addresses from the LAN or the provider. It spans all
                hosts through an encrypted tunnel, and has only IPv4. VMs join it with
                {option}`services.blixard.vms.<name>.network`.
              '';
            };
            antiSpoofing = mkOption {
              type = types.bool;
              default = false;
              description = ''
                Whether hosts drop what a guest on this LAN sends from the address of another VM, a host or a gateway, as well as
                its DHCP replies and router advertisements. Otherwise {command}`blixard status` only reports them.
                {option}`services.blixard.vms.<name>.router` exempts a VM. A change restarts no VM. If a firewall rule names a VM
                that has an address on this LAN, the build fails until this option is set either way.
              '';
            };
            statesAntiSpoofing = mkOption {
              type = types.bool;
              internal = true;
              readOnly = true;
              default = import ../lib/is-stated.nix { inherit lib; } options.antiSpoofing;
              description = "Whether the user has set antiSpoofing, even to false.";
            };
          };
        }
      )
    );
    default = { };
    example = {
      default = {
        addresses = [ "10.0.0.100-10.0.0.199/24" ];
        gateway = [ "10.0.0.254" ];
        dns = [ "10.0.0.254" ];
      };
    };
    description = ''
      Networks of VMs. Unless it is `private`, a network is a LAN and has the name of its bridge. `default` refers to
      {option}`services.blixard.settings.vms.bridge`. A VM with {option}`services.blixard.vms.<name>.clusterAddresses`
      gets an address for each of its interfaces in a LAN with `addresses`, and keeps it on any host until the VM is removed.
      Like {option}`services.blixard.vms`, this option is part of the manifest.
    '';
  };
  options.services.blixard.rendered.networks = mkOption {
    type = types.attrsOf (types.listOf types.str);
    internal = true;
    readOnly = true;
    default = lib.mapAttrs (_: network: map assignable network.addresses) (
      lib.filterAttrs (_: network: network.addresses != [ ]) cfg.networks
    );
    description = "The ranges of each network as written to the manifest, without gateways.";
  };
  options.services.blixard.rendered.antiSpoofing = mkOption {
    type = types.attrsOf (types.listOf types.str);
    internal = true;
    readOnly = true;
    default = lib.mapAttrs (_: network: plainAddresses network.gateway) (
      lib.filterAttrs (_: network: network.antiSpoofing) cfg.networks
    );
    description = "The gateways of each LAN with anti-spoofing.";
  };

  config.assertions =
    lib.mapAttrsToList (name: network: {
      assertion = network.addresses != [ ] || network.private != null || network.statesAntiSpoofing;
      message = ''
        services.blixard.networks.${name} has no effect.
        Set its addresses, private.subnet or antiSpoofing.
      '';
    }) cfg.networks
    ++ map (
      {
        name,
        parts,
        problem,
      }:
      {
        assertion = parts != [ ] && (lib.length parts == 1 || demand name <= (lib.head parts).size);
        message = ''
          ${problem}, and has too few addresses below it for the declared VMs.
          Declare a range without it${lib.optionalString (parts != [ ]) ", such as ${(lib.last parts).text}"}.
        '';
      }
    ) narrowed;
  config.warnings =
    dnsWarnings
    ++ map (
      { parts, problem, ... }:
      "${problem}, so VMs get addresses only from ${(lib.head parts).text}. Declare ${choices parts} instead."
    ) (lib.filter ({ parts, ... }: lib.length parts > 1) narrowed);
}
