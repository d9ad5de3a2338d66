# Fails if a flake from the template of the previous release no longer evaluates. Users keep their copy of the template when they
# upgrade. The check is named after the release's feature level.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  inputs = import ./template-inputs.nix { inherit lib microvm pkgs; };
  check =
    name: template:
    let
      flake = import (template + "/flake.nix");
      self = flake.outputs (inputs // { inherit self; });
      outputs = [
        self.apps.x86_64-linux
        self.checks.x86_64-linux.fit.drvPath
        self.nixosConfigurations.alpha.config.system.build.toplevel.drvPath
      ];
    in
    builtins.deepSeq outputs (runCommand name { } "touch $out");
in
# The template has only x86_64 hosts.
lib.optionalAttrs pkgs.stdenv.hostPlatform.isx86_64 (
  lib.mapAttrs check {
    released-template-11 = ../../agent/tests/released/11/template;
  }
)
