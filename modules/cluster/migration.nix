# The cluster's CPU model, and build-time checks of VMs that must migrate live.
{ config, lib, ... }:
let
  inherit (lib) optional;
  cfg = config.services.blixard;
  eachVm = import ../lib/each-vm.nix cfg;

  blockers =
    vm:
    let
      inherit (vm.evaluated.config) microvm;
      isStore = share: share.proto == "virtiofs" && share.source == builtins.storeDir;
    in
    optional (vm.hypervisor != "qemu") ''only QEMU can migrate a guest. Use the hypervisor "qemu"''
    ++ optional (vm.host != null) "the VM is pinned to ${vm.host}. Remove the VM's option host"
    ++ optional (
      vm.config != null && !lib.all isStore microvm.shares
    ) ''only a share of the Nix store with proto = "virtiofs" can migrate. Keep other data on a volume''
    ++ optional (vm.image.usb or [ ] != [ ]) "a USB device stays on its host. Remove image.usb"
    ++ optional (vm.scratchVolumes != [ ]) "scratch volumes are not copied. Make them ordinary volumes";

  refusals =
    name: vm:
    optional
      (
        vm.stated.cpuModel
        && vm.cpuModel != null
        && (vm.hypervisor != "qemu" || vm.stated.runners || vm.evaluated.config.microvm.cpu or null != null)
      )
      ''
        services.blixard.vms.${name}: cpuModel has no effect with prebuilt runners, microvm.cpu, or a hypervisor other than QEMU.
        Remove it.
      ''
    ++ map (blocker: ''
      services.blixard.vms.${name}: migration.live is "always", but ${blocker}, or remove migration.live.
    '') (lib.optionals (vm.migration.live == "always") (lib.take 1 (blockers vm)));
in
{
  options.services.blixard.cpuModel = lib.mkOption {
    inherit (import ../lib/cpu-models.nix { inherit lib; }) type;
    default = null;
    example = "x86-64-v3";
    description = ''
      Default CPU model of the QEMU guests that do not set `microvm.cpu`, so that they can migrate between hosts with different
      CPUs. Unlike `microvm.cpu`, it keeps KVM. Use the highest of `"x86-64-v2"`, `"x86-64-v3"` and `"x86-64-v4"` that
      all hosts support, or an argument for QEMU's `-cpu`, such as `"EPYC-Rome"`. Either can be followed by QEMU's
      flags, as in `"x86-64-v3,host-phys-bits-limit=39"`. If null, guests see their host's CPU. A change restarts these
      VMs. The option is part of the manifest, so set it alongside {option}`services.blixard.vms`.
    '';
  };

  config.services.blixard.ownParts = eachVm (name: vm: { refusals = refusals name vm; });
}
