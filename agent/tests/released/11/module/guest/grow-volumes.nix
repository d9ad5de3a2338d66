# Grows the file systems of a guest's volumes at boot, because the launcher grows their images to the declared size.
{
  config,
  lib,
  options,
  ...
}:
let
  inherit (lib) elem mkOption types;

  # systemd-growfs fails on a smaller file system.
  minimumMiB = {
    btrfs = 256;
    ext3 = 32;
    ext4 = 32;
  };
  isGrown =
    volume:
    volume.autoCreate
    && !volume.readOnly
    && volume.mountPoint != null
    && !lib.hasPrefix "/dev/" volume.image
    && !elem volume.image config.blixard.scratchVolumes
    && volume.size >= minimumMiB.${volume.fsType} or 0;
  mountPoints = map (volume: toString volume.mountPoint) (lib.filter isGrown config.microvm.volumes);
  # NixOS rejects autoResize for other types.
  resizableTypes = [
    "btrfs"
    "ext3"
    "ext4"
    "xfs"
  ];
  # systemd-growfs fails on a read-only mount. The merged options depend on autoResize, so the definitions are searched.
  isReadOnly =
    name:
    lib.any (
      definition: elem "ro" (lib.toList (definition.${name}.options or [ ]))
    ) options.fileSystems.definitions;
  canGrow = name: fsType: elem name mountPoints && elem fsType resizableTypes && !isReadOnly name;
in
{
  options.blixard.scratchVolumes = mkOption {
    type = types.listOf types.str;
    default = [ ];
    internal = true;
  };

  # Extending the option, instead of defining it, adds no file system and respects a type that the guest overrides.
  options.fileSystems = mkOption {
    type = types.attrsOf (
      types.submodule (
        { config, name, ... }:
        {
          autoResize = lib.mkIf (canGrow name config.fsType) (lib.mkDefault true);
        }
      )
    );
  };
}
