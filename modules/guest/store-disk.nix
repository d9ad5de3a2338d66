# Makes the store disk of a guest that can migrate independent of the host that builds it.
#
# mkfs.erofs keeps hard links, and a host has those only if it has optimised its store.
{ config, lib, ... }:
let
  inherit (config.microvm) devices hypervisor;
  canMigrate = hypervisor == "qemu" && devices == [ ];
in
{
  # A definition would replace the option's default.
  options.microvm.storeDiskErofsFlags = lib.mkOption {
    apply = flags: flags ++ lib.optional canMigrate "--hard-dereference";
  };
}
