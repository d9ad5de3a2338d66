# The names and addresses of private networks, as agent/model/src/types/network.rs derives them.
{ lib }:
let
  prefix = "bx-";
  # Returns the address as a number and the size of its network, or null unless the text starts with an IPv4 address.
  parse =
    text:
    lib.mapNullable (fields: {
      number = lib.foldl' (sum: byte: sum * 256 + lib.toIntBase10 byte) 0 (lib.take 4 fields);
      size = lib.foldl' builtins.mul 1 (
        lib.replicate (lib.max 0 (32 - lib.toIntBase10 (lib.defaultTo "32" (lib.last fields)))) 2
      );
    }) (builtins.match "([0-9]+)\\.([0-9]+)\\.([0-9]+)\\.([0-9]+)([-:][0-9.]+)?(/([0-9]+))?" text);
in
{
  bridgeOf = name: prefix + name;

  # The private network that an interface of a VM is in, or null.
  networkOf =
    vm: interface: lib.findFirst (name: interface.bridge or null == prefix + name) null vm.network;

  # What a guest configures for an interface in a private network, apart from its address.
  guestSettings =
    name: private:
    let
      gateway = "${lib.head (builtins.match "(.*)\\.0/.*" private.subnet)}.1";
    in
    {
      gateway = lib.optional private.nat gateway;
      dns = [ gateway ];
      private = private // {
        domain = "${name}.internal";
        # Above the defaults of static and DHCP routes, so that a guest that is also on a LAN keeps using that.
        metric = 2048;
      };
    };

  # The subnet less its own, its broadcast and its gateway's address, and those of 64 hosts.
  capacity = subnet: (parse subnet).size - 67;

  # Whether a subnet has an address in common with ADDRESS:PORT, or with the network of a range or an address.
  overlaps =
    subnet: text:
    let
      own = parse subnet;
      other = parse text;
      size = lib.max own.size other.size;
    in
    other != null && own.number / size == other.number / size;
}
