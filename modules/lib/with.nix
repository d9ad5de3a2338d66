# The module, with defaults for the package and for microvm.nix's source.
{
  # pkgs → the package
  package,
  microvm,
}:
{
  # Deduplicates repeated imports.
  key = "blixard.nixosModules.blixard";
  imports = [
    ../.
    (
      { lib, pkgs, ... }:
      {
        services.blixard = {
          package = lib.mkDefault (package pkgs);
          microvm = lib.mkDefault microvm;
        };
      }
    )
  ];
}
