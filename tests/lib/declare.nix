# A scenario's VM declarations → services.blixard.vms, as real microvm.nix guests.
{ lib }:
let
  template = import ../../hosts/web.nix { blixard.nixosModules.guest = ../../modules/guest.nix; };
  templateGuest = name: [ template.services.blixard.vms.${name} ];
  testGuest = name: spec: [
    # A scenario's sizes are those of the rig's guests. These guests declare their own.
    (removeAttrs spec [
      "diskMiB"
      "memoryMiB"
    ])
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
