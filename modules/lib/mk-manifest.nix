# Builds a manifest independently of any host: evaluates `services.blixard.vms` once, for all hosts to share.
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
  # Extra arguments for these modules.
  specialArgs ? { },
}:
let
  inherit
    (lib.evalModules {
      inherit specialArgs;
      modules = modules ++ [
        (pkgs.path + "/nixos/modules/misc/assertions.nix")
        ../cluster/assertions.nix
        ../cluster/firewalls.nix
        ../cluster/images.nix
        ../cluster/manifest.nix
        ../cluster/migration.nix
        ../cluster/networks.nix
        ../host/package.nix
        ../cluster/private-networks.nix
        ../cluster/replication.nix
        ../cluster/scheduling.nix
        ../cluster/services.nix
        ../cluster/shared-storage.nix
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
  # Hosts need these attributes to grant host resources to their VMs and to omit runners.
  lib.showWarnings config.warnings (
    config.services.blixard.manifestFile
    // {
      inherit (config) warnings;
      inherit (config.services.blixard.rendered)
        firewalls
        needs
        privateNetworks
        renamedInterfaces
        runners
        services
        sharedInstances
        uses
        ;
    }
  )
else
  throw (lib.concatMapStringsSep "\n" (assertion: assertion.message) failed)
