# The files of the NoCloud disk of one replica, by name. The launcher adds the addresses to network-config.
{
  lib,
  vm,
  instance,
  # The replica's interfaces. `network` is that of services.blixard.networks in which one gets its addresses, or null.
  interfaces,
}:
let
  inherit (builtins) toJSON;

  ethernet =
    interface:
    let
      name = "eth${toString interface.position}";
      inherit (interface.network) private;
      route = gateway: {
        to = if lib.hasInfix ":" gateway then "::/0" else "0.0.0.0/0";
        via = gateway;
      };
      addressing =
        if interface.network == null then
          { dhcp4 = true; }
        else if private != null then
          {
            inherit (private) mtu;
            routes = map (
              gateway: route gateway // { metric = private.metric + interface.position; }
            ) interface.network.gateway;
            nameservers = {
              addresses = interface.network.dns;
              search = [ private.domain ];
            };
          }
        else
          {
            routes = map route interface.network.gateway;
            nameservers.addresses = interface.network.dns;
          };
    in
    lib.nameValuePair name (
      addressing
      // {
        match.macaddress = interface.mac;
        set-name = name;
      }
    );

  # Vendor data leaves the user data as the user has written it.
  vendorParts =
    # By default, cloud-init would keep the addresses of the first boot, which the cluster may have given to another VM.
    lib.optional (vm.addresses != [ ]) {
      type = "text/cloud-config";
      content = "#cloud-config\n${
        toJSON {
          updates.network.when = [
            "boot-new-instance"
            "boot"
          ];
        }
      }";
    }
    ++ lib.optional (vm.credentials != { }) {
      type = "text/cloud-boothook";
      content = builtins.readFile ./credentials.sh;
    };
in
{
  # The id is the same on every host, so a failover is not a first boot.
  meta-data = toJSON {
    instance-id = "blixard-${instance}";
    local-hostname = lib.defaultTo instance vm.hostName;
  };
}
// lib.optionalAttrs (vm.image.cloudInit != null) {
  user-data = "#cloud-config\n${toJSON vm.image.cloudInit}";
}
// lib.optionalAttrs (vendorParts != [ ]) {
  vendor-data = "#cloud-config-archive\n${toJSON vendorParts}";
}
// lib.optionalAttrs (vm.addresses != [ ]) {
  network-config = toJSON {
    version = 2;
    ethernets = lib.listToAttrs (map ethernet interfaces);
  };
}
