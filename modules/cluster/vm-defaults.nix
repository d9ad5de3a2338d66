# Applies services.blixard.vmDefaults to a VM. guests.nix adds its `config` and `specialArgs` to the NixOS guests.
{ cfg }:
{ lib, ... }:
let
  isGroup = value: !(value ? _type || value ? outPath);
  # A VM's own definition wins, even with lib.mkDefault.
  asDefault =
    _: value: if value._type or null == "override" then value else lib.mkOverride 1100 value;
in
{
  _file = "services.blixard.vmDefaults";
  config = lib.mapAttrsRecursiveCond isGroup asDefault (
    removeAttrs cfg.vmDefaults [
      "config"
      "specialArgs"
    ]
  );
}
