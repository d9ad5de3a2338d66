# A scenario's VM declarations → services.blixard.vms, as real microvm.nix guests.
{ lib }:
let
  templateGuest = name: [ (import ./template.nix).${name} ];
  testGuest = name: spec: [
    # A scenario's sizes are those of the rig's guests. These guests declare their own.
    (removeAttrs spec [
      "diskMiB"
      "memoryMiB"
    ])
    # As on the rig, a guest has a disk and a readiness check only if its scenario declares them.
    {
      stateless = lib.mkIf (!spec ? diskMiB) true;
      ready = lib.mkDefault null;
    }
    (import ./workloads.nix).${name} or { }
    {
      config = import ./guest.nix {
        inherit name;
        replicas = spec.replicas or 1;
      };
    }
  ];
  emulated = {
    # Includes QEMU's cache of translated code.
    memoryOverheadMiB = 512;
    config = ./emulated.nix;
  };
in
lib.mapAttrs (
  name: spec:
  lib.mkMerge (
    [ emulated ] ++ (if spec.fromTemplate or false then templateGuest name else testGuest name spec)
  )
)
