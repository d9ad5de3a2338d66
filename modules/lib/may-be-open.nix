# Whether the NixOS firewall may accept a UDP port from other machines. The bridges of private networks do not count.
{ lib }:
firewall: port:
let
  opens =
    rules:
    lib.elem port rules.allowedUDPPorts
    || lib.any (range: range.from <= port && port <= range.to) rules.allowedUDPPortRanges;
  interfaces = lib.filterAttrs (name: _: !lib.hasPrefix "bx-" name) firewall.interfaces;
  numbers = builtins.split "[^0-9]+" "${firewall.extraCommands} ${firewall.extraInputRules}";
in
!firewall.enable
|| lib.any opens ([ firewall ] ++ lib.attrValues interfaces)
|| lib.remove "lo" firewall.trustedInterfaces != [ ]
|| lib.elem (toString port) numbers
