# The variables of networking.proxy, for a unit's `environment`. NixOS gives them only to login sessions and the Nix daemon.
{ config, lib }:
let
  # systemd would take the % of an encoded password for a specifier.
  escape = lib.replaceStrings [ "%" ] [ "%%" ];
in
lib.mapAttrs (_: value: lib.mkDefault (escape value)) (config.networking.proxy.envVars or { })
