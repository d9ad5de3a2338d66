# A nested guest is always emulated, even if KVM is available. The "microvm" machine type occasionally hangs without KVM.
{ lib, pkgs, ... }:
{
  microvm = {
    cpu = "max";
    qemu = {
      package = pkgs.qemu_test;
    }
    // lib.optionalAttrs pkgs.stdenv.hostPlatform.isx86_64 {
      machine = "q35";
      machineOpts = {
        accel = "tcg";
        acpi = "on";
        # The runner adds the keyboard controller that Ctrl-Alt-Del is sent to.
        i8042 = "off";
      };
    };
  };
}
