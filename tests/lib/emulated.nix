# A nested guest is always emulated, even if KVM is available. The "microvm" machine type occasionally hangs without KVM.
{ lib, pkgs, ... }:
let
  # The defaults of 90 s are too short for a boot that can take five minutes.
  timeouts = {
    DefaultDeviceTimeoutSec = 600;
    DefaultTimeoutStartSec = 600;
  };
in
{
  systemd.settings.Manager = timeouts;
  boot.initrd.systemd.settings.Manager = timeouts;
  # An RSA key takes 40 s to generate.
  services.openssh.hostKeys = lib.singleton {
    type = "ed25519";
    path = "/etc/ssh/ssh_host_ed25519_key";
  };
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
