# Refuses the cluster options that are set on a host which does not evaluate the manifest, and so would be ignored.
{
  config,
  lib,
  options,
  ...
}:
let
  cfg = config.services.blixard;
  isStated = import ../lib/is-stated.nix { inherit lib; };
  files = map toString (import ../lib/manifest-modules.nix);
  readByHosts = [
    "manifestFile"
    "microvm"
    "names"
  ];

  isSet =
    option:
    !option.internal or false
    && lib.any (file: lib.elem (toString file) files) option.declarations
    && isStated option
    && (option.value != null || option.default != null);
  stated = map (option: lib.showOption (lib.drop 2 option.loc)) (
    lib.filter isSet (lib.collect lib.isOption (removeAttrs options.services.blixard readByHosts))
  );
  hasFile = isStated options.services.blixard.manifestFile && cfg.manifestFile != null;
  ignored = lib.optionals (hasFile || cfg.vms == null) stated;
in
{
  config = lib.mkIf cfg.enable {
    assertions = lib.optional (ignored != [ ]) {
      assertion = false;
      message = ''
        services.blixard on ${config.networking.hostName}: ${lib.concatStringsSep ", " ignored} would be ignored, because this host ${
          if hasFile then "uses a prebuilt manifest" else "declares no VMs and therefore no manifest"
        }.
        ${
          if hasFile then
            "Set them in the modules of lib.mkManifest, which is vms.nix in the template, or remove manifestFile."
          else
            "Also set services.blixard.vms ({ } is enough), or set these options on the hosts that declare the VMs."
        }
      '';
    };
  };
}
