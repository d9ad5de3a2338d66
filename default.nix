# Entry point for configurations without flakes; see docs/tutorials/existing-flake.md. As in the flake, microvm.nix and the
# package's nixpkgs are those of flake.lock.
let
  fetch =
    input:
    let
      inherit ((builtins.fromJSON (builtins.readFile ./flake.lock)).nodes.${input}) locked;
    in
    fetchTarball {
      url = "https://github.com/${locked.owner}/${locked.repo}/archive/${locked.rev}.tar.gz";
      sha256 = locked.narHash;
    };
  microvm = fetch "microvm";
  overlay = final: _: { blixard = final.callPackage ./package.nix { }; };
  package =
    pkgs:
    (import (fetch "nixpkgs") {
      inherit (pkgs.stdenv.hostPlatform) system;
      config = { };
      overlays = [ overlay ];
    }).blixard;
in
{
  nixosModules.default = import ./modules/lib/with.nix { inherit microvm package; };
  nixosModules.guest = ./modules/guest/guest.nix;
  nixosModules.job = ./modules/guest/job.nix;
  overlays.default = overlay;
  lib = {
    mkManifest =
      {
        pkgs,
        modules,
        specialArgs ? { },
      }:
      import ./modules/lib/mk-manifest.nix
        {
          inherit (pkgs) lib;
          inherit microvm;
        }
        {
          inherit pkgs modules specialArgs;
          package = package pkgs;
        };
    oneManifest = { pkgs, hosts }: pkgs.callPackage ./modules/lib/one-manifest.nix { inherit hosts; };
    mkFitCheck =
      {
        pkgs,
        hosts,
        capacities,
      }:
      pkgs.callPackage ./modules/lib/fit-check.nix {
        inherit hosts capacities;
        package = package pkgs;
      };
  };
}
