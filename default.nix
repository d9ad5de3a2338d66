# Entry point for configurations without flakes; see docs/tutorials/existing-flake.md. microvm.nix is pinned to the version in
# flake.lock.
let
  locked = (builtins.fromJSON (builtins.readFile ./flake.lock)).nodes.microvm.locked;
  microvm = fetchTarball {
    url = "https://github.com/${locked.owner}/${locked.repo}/archive/${locked.rev}.tar.gz";
    sha256 = locked.narHash;
  };
  package = pkgs: pkgs.callPackage ./package.nix { };
in
{
  nixosModules.default = import ./modules/with.nix { inherit microvm package; };
  nixosModules.guest = ./modules/guest.nix;
  nixosModules.job = ./modules/job.nix;
  overlays.default = final: _: { blixard = package final; };
  lib = {
    mkManifest =
      {
        pkgs,
        modules,
        specialArgs ? { },
      }:
      import ./modules/mk-manifest.nix
        {
          inherit (pkgs) lib;
          inherit microvm;
        }
        {
          inherit pkgs modules specialArgs;
          package = package pkgs;
        };
    oneManifest = { pkgs, hosts }: pkgs.callPackage ./modules/one-manifest.nix { inherit hosts; };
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
