# The inputs of the template's flake, with this tree as Blixard.
{
  lib,
  pkgs,
  # microvm.nix's source
  microvm,
}:
let
  nixpkgs = {
    legacyPackages = lib.genAttrs [ "aarch64-darwin" "aarch64-linux" "x86_64-linux" ] (
      system: import pkgs.path { inherit system; }
    );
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
