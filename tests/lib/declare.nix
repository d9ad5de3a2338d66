# A scenario's VM declarations → services.blixard.vms, as real microvm.nix guests.
{ lib }:
lib.mapAttrs (
  name: spec:
  lib.mkMerge [
    # A scenario's sizes are those of the rig's guests. These guests declare their own.
    (removeAttrs spec [
      "diskMiB"
      "memoryMiB"
    ])
    (import ./workloads.nix).${name} or { }
    {
      # Includes QEMU's cache of translated code.
      memoryOverheadMiB = 512;
      config = import ./guest.nix {
        inherit name;
        replicas = spec.replicas or 1;
      };
    }
  ]
)
