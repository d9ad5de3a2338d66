# Cases for ../guests.nix: live migration, and the cluster's CPU model.
{ lib, ... }:
let
  always = microvm: {
    vm = {
      migration.live = "always";
      config = { inherit microvm; };
    };
  };
  store = proto: {
    inherit proto;
    tag = "store";
    source = "/nix/store";
    mountPoint = "/nix/.ro-store";
  };
  withModel = model: microvm: {
    host.services.blixard.cpuModel = model;
    vm.config = { inherit microvm; };
  };
  template = import ../../lib/template.nix;
in
{
  "the template's VM can migrate" = {
    host.services.blixard = { inherit (template) networks; };
    vm = template.web // {
      migration.live = "always";
    };
    holds = { replica, ... }: replica.socket != null && replica.devices == [ ];
  };
  "default migration options change neither the manifest nor the runner" = {
    isX86Only = true;
    vm.config = { };
    holds = { entry, guest, ... }: !(entry ? migration) && guest.microvm.qemu.extraArgs == [ ];
  };
  "a store disk does not depend on hard links, with any other flags" = {
    vm.config.microvm.storeDiskErofsFlags = [ "-zlzma" ];
    holds = { guest, ... }: toString guest.microvm.storeDiskErofsFlags == "-zlzma --hard-dereference";
  };
  "the store disk of a guest that cannot migrate is unchanged" = {
    vm.config.microvm.hypervisor = "cloud-hypervisor";
    holds = { guest, ... }: !lib.elem "--hard-dereference" guest.microvm.storeDiskErofsFlags;
  };
  "a guest that must migrate may share the store by virtiofs" =
    always { shares = [ (store "virtiofs") ]; }
    // {
      holds = { entry, ... }: entry.migration == { live = "always"; };
    };
  "a guest that must migrate has no 9p share" = always { shares = [ (store "9p") ]; } // {
    refused = ''proto = "virtiofs"'';
  };
  "a guest that must migrate runs under QEMU" = always { hypervisor = "cloud-hypervisor"; } // {
    refused = "only QEMU can migrate";
  };
  "the cluster's CPU model keeps KVM" = withModel "x86-64-v3" { } // {
    isX86Only = true;
    holds =
      { entry, guest, ... }:
      entry.kvm
      && guest.microvm.cpu == null
      && lib.hasPrefix "-cpu qemu64," (toString guest.microvm.qemu.extraArgs)
      && lib.hasInfix "+avx2" (toString guest.microvm.qemu.extraArgs);
  };
  "a level can be followed by flags" = withModel "x86-64-v2,host-phys-bits-limit=39" { } // {
    isX86Only = true;
    holds =
      { guest, ... }:
      lib.hasSuffix "+ssse3,host-phys-bits-limit=39" (toString guest.microvm.qemu.extraArgs);
  };
  "a guest's own CPU model takes precedence" = withModel "EPYC" { cpu = "max"; } // {
    isX86Only = true;
    holds = { guest, ... }: guest.microvm.qemu.extraArgs == [ ];
  };
}
