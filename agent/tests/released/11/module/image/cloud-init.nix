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
  inherit (import ../lib/ranges.nix { inherit lib; }) parseInterface;

  hasStatic = lib.any (interface: interface.addresses != [ ]) interfaces;
  hasAddresses = hasStatic || vm.addresses != [ ];

  isIpv6 = lib.hasInfix ":";
  nameOf = interface: "eth${toString interface.position}";
  # The gateway of a rented address is often outside its subnet.
  outsideGateways =
    interface:
    lib.filter (
      gateway: !lib.any (own: (parseInterface own).isOnLink gateway) interface.addresses
    ) interface.gateway;

  # The ifupdown renderer names no device in its routes, so it cannot reach such a gateway at all.
  addMissingRoute =
    interface: gateway:
    let
      route = "ip -${if isIpv6 gateway then "6" else "4"} route";
      target = "${gateway} dev ${nameOf interface}";
    in
    ''
      if ! ${route} show dev ${nameOf interface} | grep -q ^default; then
        ${route} replace ${target} && ${route} add default via ${target} || true
      fi
    '';
  missingRoutes = lib.concatMap (
    interface: map (addMissingRoute interface) (outsideGateways interface)
  ) interfaces;

  ethernet =
    interface:
    let
      name = nameOf interface;
      inherit (interface.network) private;
      route = gateway: {
        to = if isIpv6 gateway then "::/0" else "0.0.0.0/0";
        via = gateway;
      };
      # Only netplan honours on-link. The other renderers need a route to the gateway, and some fail if that has no `via`.
      staticRoutes =
        gateway:
        if lib.elem gateway (outsideGateways interface) then
          [
            {
              to = "${gateway}/${if isIpv6 gateway then "128" else "32"}";
              via = if isIpv6 gateway then "::" else "0.0.0.0";
              scope = "link";
            }
            (route gateway // { on-link = true; })
          ]
        else
          [ (route gateway) ];
      addressing =
        if interface.addresses != [ ] then
          {
            inherit (interface) addresses;
            routes = lib.concatMap staticRoutes interface.gateway;
            nameservers.addresses = interface.dns;
          }
        else if interface.network == null then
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
    lib.optional hasAddresses {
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
    ++ lib.optional hasStatic {
      type = "text/cloud-boothook";
      content = builtins.readFile ./network-updates.sh;
    }
    ++ lib.optional (missingRoutes != [ ]) {
      type = "text/cloud-boothook";
      content = "#!/bin/sh\n${lib.concatStrings missingRoutes}";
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
// lib.optionalAttrs hasAddresses {
  network-config = toJSON {
    version = 2;
    ethernets = lib.listToAttrs (map ethernet interfaces);
  };
}
