# The module, with defaults for the package and for microvm.nix's source.
{
  # pkgs → the package
  package,
  microvm,
  # The flake, which the host's modules then get as their argument `blixard`.
  flake ? null,
}:
{
  # Deduplicates repeated imports.
  key = "blixard.nixosModules.blixard";
  imports = [
    ../.
    (
      { lib, pkgs, ... }:
      {
        _module.args = lib.optionalAttrs (flake != null) { blixard = lib.mkOptionDefault flake; };
        services.blixard = {
          package = lib.mkDefault (package pkgs);
          microvm = lib.mkDefault microvm;
        };
      }
    )
  ];
}
