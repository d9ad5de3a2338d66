# The module with what a host doesn't have to set: the package, and microvm.nix's source.
{
  # pkgs → the package
  package,
  microvm,
}:
{
  # Two modules that import this one import it once.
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
