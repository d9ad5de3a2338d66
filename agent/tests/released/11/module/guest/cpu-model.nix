# Gives a QEMU guest its VM's CPU model. QEMU uses the last -cpu argument, and microvm.nix keeps KVM unless microvm.cpu is set.
model:
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (import ../lib/cpu-models.nix { inherit lib; }) isX86Level toArgument;
  isForOtherSystem = isX86Level model && !pkgs.stdenv.hostPlatform.isx86_64;
in
{
  microvm.qemu.extraArgs =
    lib.mkIf (model != null && config.microvm.cpu == null && !isForOtherSystem)
      [
        "-cpu"
        (toArgument model)
      ];
}
