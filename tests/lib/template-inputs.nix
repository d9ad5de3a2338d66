# The inputs of the template's flake, with this tree as Blixard.
{
  lib,
  pkgs,
  # microvm.nix's source
  microvm,
}:
let
  nixpkgs = {
    legacyPackages.x86_64-linux = import pkgs.path { system = "x86_64-linux"; };
    lib = lib // {
      nixosSystem = import (pkgs.path + "/nixos/lib/eval-config.nix");
    };
  };
  blixard = (import ../../flake.nix).outputs {
    inherit nixpkgs;
    self = blixard;
    microvm.outPath = microvm;
  };
in
{
  inherit blixard nixpkgs;
}
