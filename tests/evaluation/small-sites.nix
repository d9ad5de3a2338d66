# Evaluates the template with one host, with two, and with two hosts and an aarch64 witness whose name sorts first.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  filledIn = import ../scenarios/docs/getting_started_works_as_written/files.nix;
  site = import (filledIn "site.nix");
  withWitness = lib.recursiveUpdate site { hosts.alpha.witness = true; };
  toNix = lib.generators.toPretty { };
  texts = {
    "site.nix" = toNix withWitness;
    # A guest from an image is refused unless it gets x86_64 packages.
    "web.nix" = "{ services.blixard.vms.db = { image = { }; memoryMiB = 64; }; }";
    "hardware-alpha.nix" = ''
      { lib, ... }: ${toNix (import (filledIn "hardware.nix"))} // { nixpkgs.hostPlatform = lib.mkDefault "aarch64-linux"; }
    '';
  };
  hostsWith =
    texts:
    import ../../hosts/cluster.nix {
      inputs = import ./template-inputs.nix { inherit lib microvm pkgs; };
      file = name: if texts ? ${name} then builtins.toFile name texts.${name} else filledIn name;
    };
  hosts = hostsWith texts;
  pair = hostsWith {
    "site.nix" = toNix (site // { hosts = removeAttrs site.hosts [ "gamma" ]; });
    "web.nix" = texts."web.nix";
  };
  witness = hosts.alpha.config;
  vms = import ../../hosts/vms.nix;
  replicasOn =
    names:
    (vms (
      lib.functionArgs vms
      // {
        inherit lib;
        site.hosts = lib.getAttrs names withWitness.hosts;
      }
    )).services.blixard.volumes.replicas;
in
assert replicasOn [ "beta" ] == 1;
assert
  replicasOn [
    "alpha"
    "beta"
  ] == 1;
assert replicasOn (lib.attrNames site.hosts) == 2;
assert hosts.alpha.pkgs.stdenv.hostPlatform.system == "aarch64-linux";
assert lib.any (lib.hasInfix "only two hosts") pair.alpha.config.warnings;
assert witness.services.blixard.manifestFile.system == "x86_64-linux";
assert witness.services.blixard.settings.resources.reserve.cpus > 0;
assert hosts.beta.config.services.blixard.settings.resources.reserve.cpus == 0;
runCommand "small-sites" { } "touch $out"
