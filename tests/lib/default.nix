# The flake's tests for one system.
{
  pkgs,
  # The flakes of Blixard and nixpkgs
  blixard,
  nixpkgs,
  # microvm.nix's source
  microvm,
}:
let
  inherit (nixpkgs) lib;
  inherit (pkgs.stdenv.hostPlatform) isx86_64 system;
  packages = blixard.packages.${system};

  builds = {
    package = packages.blixard;
    inherit (packages) docs;
    inherit (pkgs.callPackages ../packaging/rust.nix { inherit (packages) blixard; }) clippy rust-tests;
    format = pkgs.callPackage ../lints/format.nix {
      inherit (packages.blixard.toolchain) cargo rustfmt;
    };
  };

  onNixos = import ./nixos-tests.nix {
    inherit lib pkgs;
    module = blixard.nixosModules.default;
    mkManifest = { modules }: blixard.lib.mkManifest { inherit pkgs modules; };
  };

  # The NixOS tests of `nix flake check`. It evaluates them in one process, whose memory check_flake.py limits.
  checked = [
    "the_templates_service_fails_over"
    "a_database_is_restored_and_fails_over"
    "a_host_that_goes_down_is_drained"
    "one_host_runs_a_vm"
  ];
  # NixOS builds one derivation per core at a time, but a laptop has the memory for only one cluster. So each of these
  # tests depends on the previous one.
  serialised = lib.listToAttrs (
    lib.zipListsWith (name: previous: {
      inherit name;
      value = onNixos.tests.${name}.overrideTestDerivation { inherit previous; };
    }) checked ([ builds.rust-tests ] ++ map (name: serialised.${name}) checked)
  );

  # The template, filled in with example values.
  file = import ../scenarios/docs/getting_started_works_as_written/files.nix;
  hosts = import ../../hosts/cluster.nix {
    inherit file;
    inputs = { inherit blixard nixpkgs; };
  };
  ofTemplate = {
    one-manifest = blixard.lib.oneManifest { inherit hosts pkgs; };
  }
  // lib.optionalAttrs isx86_64 {
    template-fit = import ../../hosts/fit.nix {
      inherit
        blixard
        file
        hosts
        pkgs
        ;
    };
  };
in
{
  inherit (onNixos) demo;
  checks = builds // serialised;
  tests = onNixos.tests // ofTemplate // import ../evaluation { inherit microvm pkgs; };
  nixosConfigurations = hosts;
}
