# A manifest without a host: evaluates `services.blixard.vms` of some modules once, for all hosts to carry.
{
  lib,
  # microvm.nix's source
  microvm,
}:
{
  # The packages of the system that the VMs are for.
  pkgs,
  # The package that checks the manifest.
  package,
  # Modules that set services.blixard.vms.
  modules,
}:
let
  inherit
    (lib.evalModules {
      modules = modules ++ [
        (pkgs.path + "/nixos/modules/misc/assertions.nix")
        ../cluster/assertions.nix
        ../cluster/manifest.nix
        ../cluster/networks.nix
        ../host/package.nix
        ../cluster/vms.nix
        ../cluster/warnings.nix
        {
          _module.args = { inherit pkgs; };
          services.blixard = {
            inherit package;
            microvm = lib.mkDefault microvm;
          };
        }
      ];
    })
    config
    ;
  failed = lib.filter (assertion: !assertion.assertion) config.assertions;
in
if failed == [ ] then
  # Each host lets its VMs use what they declare, and may leave out runners.
  lib.showWarnings config.warnings (
    config.services.blixard.manifestFile
    // {
      inherit (config) warnings;
      inherit (config.services.blixard.rendered) renamedInterfaces runners uses;
    }
  )
else
  throw (lib.concatMapStringsSep "\n" (assertion: assertion.message) failed)
