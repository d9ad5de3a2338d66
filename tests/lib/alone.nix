# Evaluates the module without the rest of NixOS, which is much faster. Definitions of other options are ignored.
{
  lib,
  pkgs,
}:
module:
(lib.evalModules {
  modules = [
    (pkgs.path + "/nixos/modules/misc/assertions.nix")
    ../../modules
    module
    {
      config._module.args = { inherit pkgs; };
      config._module.freeformType = lib.types.lazyAttrsOf lib.types.anything;
      # `services` cannot be freeform, because the module's own options are declared there.
      options.services.avahi = lib.mkOption { type = lib.types.attrs; };
      options.services.udev.extraRules = lib.mkOption {
        type = lib.types.lines;
        default = "";
      };
    }
  ];
}).config
