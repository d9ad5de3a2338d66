# Networks in which the cluster assigns addresses to VMs.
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

  cfg = config.services.blixard;
  inherit (import ../lib/ranges.nix { inherit lib; }) split;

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
    lib.foldl' (sum: vm: sum + lib.length vm.runners * lib.count (own: own == name) vm.addresses) 0 (
      lib.attrValues (lib.defaultTo { } cfg.vms)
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
    default = config.services.blixard.networks != { };
    defaultText = literalMD "whether {option}`services.blixard.networks` is non-empty";
    description = ''
      Whether this host publishes the names of its VMs, such as `web-0.local`, by multicast DNS on its bridges. A name
      is published in networks where the cluster assigns the VM an address and this host also has an address.
    '';
  };
  options.services.blixard.networks = mkOption {
    type = types.attrsOf (
      types.submodule {
        options = {
          addresses = mkOption {
            type = types.nonEmptyListOf (types.strMatching "[0-9a-fA-F.:]+-[0-9a-fA-F.:]+/[0-9]{1,3}");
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
        };
      }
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
      Networks in which the cluster assigns addresses to VMs, by bridge name. `default` refers to
      {option}`services.blixard.settings.vms.bridge`. A VM with {option}`services.blixard.vms.<name>.clusterAddresses`
      gets an address for each of its interfaces in these networks, and keeps it on any host until the VM is removed.
      Like {option}`services.blixard.vms`, this option is part of the manifest.
    '';
  };
  options.services.blixard.rendered.networks = mkOption {
    type = types.attrsOf (types.listOf types.str);
    internal = true;
    readOnly = true;
    default = lib.mapAttrs (_: network: map assignable network.addresses) cfg.networks;
    description = "The ranges of each network as written to the manifest, without gateways.";
  };

  config.assertions = map (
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
