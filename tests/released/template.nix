# Fails if a flake from the template of the release with feature level 9 no longer evaluates. Users keep their copy of the
# template when they upgrade.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  inputs = import ../lib/template-inputs.nix { inherit lib microvm pkgs; };
  flake = import ../../agent/tests/released/9/template/flake.nix;
  self = flake.outputs (inputs // { inherit self; });
  outputs = [
    self.apps.x86_64-linux
    self.checks.x86_64-linux.fit.drvPath
    self.nixosConfigurations.alpha.config.system.build.toplevel.drvPath
  ];
in
# The template has only x86_64 hosts.
lib.optionalAttrs pkgs.stdenv.hostPlatform.isx86_64 {
  released-template = builtins.deepSeq outputs (runCommand "released-template" { } "touch $out");
}
