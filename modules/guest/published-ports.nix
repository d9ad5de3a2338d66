# Opens the ports that a VM publishes in its guest's firewall, except those for which the guest has rules of its own.
vm:
{ config, lib, ... }:
let
  inherit (import ../lib/ports.nix { inherit lib; }) bounds overlap;
  inherit (config.networking) firewall;

  # An address or a prefix stays one word, so 10.80.0.0/24 names no port.
  words = builtins.split "[^0-9A-Za-z./]+" "${firewall.extraInputRules} ${firewall.extraCommands}";
  inRules = lib.filter (word: lib.isString word && builtins.match "[0-9]{1,5}" word != null) words;
  onInterfaces =
    protocol:
    lib.concatMap (
      own:
      own."allowed${protocol}Ports"
      ++ map (range: "${toString range.from}-${toString range.to}") own."allowed${protocol}PortRanges"
    ) (lib.attrValues firewall.interfaces);

  portsOf =
    protocol:
    let
      published = lib.filter (one: lib.toUpper one.protocol == protocol) vm.service.publish;
      isRestricted = ports: lib.any (overlap ports) (inRules ++ onInterfaces protocol);
    in
    lib.filter (ports: !isRestricted ports) (lib.unique (lib.catAttrs "guestPort" published));
  singlePortsOf = protocol: lib.filter lib.isInt (portsOf protocol);
  # cluster/services.nix refuses the other ranges, with a better message than that of the firewall's option.
  isValid = range: range.to <= 65535 && range.from <= range.to;
  rangesOf =
    protocol:
    lib.filter isValid (
      map (ports: {
        from = (bounds ports).first;
        to = (bounds ports).last;
      }) (lib.filter lib.isString (portsOf protocol))
    );
in
{
  # Even an empty definition would replace a guest's own `lib.mkDefault`.
  networking.firewall = lib.mapAttrs (_: ports: lib.mkIf (ports != [ ]) ports) {
    allowedTCPPorts = singlePortsOf "TCP";
    allowedUDPPorts = singlePortsOf "UDP";
    allowedTCPPortRanges = rangesOf "TCP";
    allowedUDPPortRanges = rangesOf "UDP";
  };
}
