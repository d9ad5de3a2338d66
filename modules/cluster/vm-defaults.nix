# Applies services.blixard.vmDefaults to a VM. guests.nix adds its `config` and `specialArgs` to the NixOS guests.
{ cfg }:
{ lib, ... }:
let
  # A VM's own definition wins, even with lib.mkDefault.
  asDefault = lib.mkOverride 1100;
  freeform = removeAttrs cfg.vmDefaults [
    "config"
    "pkgs"
    "specialArgs"
  ];
in
{
  _file = "services.blixard.vmDefaults";
  config = lib.mapAttrsRecursiveCond (value: !value ? outPath) (_: asDefault) freeform // {
    pkgs = asDefault cfg.vmDefaults.pkgs;
  };
}
