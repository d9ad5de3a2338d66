# Refuses a live switch that skips a release.
#
# Fences, relays, mount monitors, volume jobs and VMs outlive a switch, and the agent works only with those of the previous
# release. NixOS runs this check before it installs the boot loader or touches a unit.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  previousRelease = "0.5.0";
  previousLevel = "11";
  path = lib.makeBinPath [
    config.systemd.package
    pkgs.coreutils
    pkgs.gnused
  ];
in
{
  config = lib.mkIf config.services.blixard.enable {
    system.preSwitchChecks.blixard = ''
      ${pkgs.coreutils}/bin/env PATH=${path} ${pkgs.runtimeShell} ${./switch-check.sh} ${previousRelease} ${previousLevel} "''${1-}" "''${2-}"
    '';
  };
}
