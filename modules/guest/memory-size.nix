# Imported by every guest: gives it 2050 MiB instead of 2048, with which QEMU's machine type "microvm" hangs.
{ config, lib, ... }:
let
  inherit (config.microvm) hypervisor qemu;
in
{
  options.microvm.mem = lib.mkOption {
    apply = mib: if mib == 2048 && hypervisor == "qemu" && qemu.machine == "microvm" then 2050 else mib;
  };
}
