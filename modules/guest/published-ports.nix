# Opens the ports that a VM publishes in its guest's firewall.
vm:
{ lib, ... }:
let
  inherit (import ../lib/ports.nix { inherit lib; }) bounds;
  guestPortsOf =
    protocol:
    lib.unique (
      lib.catAttrs "guestPort" (lib.filter (published: published.protocol == protocol) vm.service.publish)
    );
  singlePortsOf = protocol: lib.filter lib.isInt (guestPortsOf protocol);
  # cluster/services.nix refuses the other ranges, with a better message than that of the firewall's option.
  isValid = range: range.to <= 65535 && range.from <= range.to;
  rangesOf =
    protocol:
    lib.filter isValid (
      map (ports: {
        from = (bounds ports).first;
        to = (bounds ports).last;
      }) (lib.filter lib.isString (guestPortsOf protocol))
    );
in
{
  # Even an empty definition would replace a guest's own `lib.mkDefault`.
  networking.firewall = lib.filterAttrs (_: ports: ports != [ ]) {
    allowedTCPPorts = singlePortsOf "tcp";
    allowedUDPPorts = singlePortsOf "udp";
    allowedTCPPortRanges = rangesOf "tcp";
    allowedUDPPortRanges = rangesOf "udp";
  };
}
