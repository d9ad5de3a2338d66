# Why a VM's volumes cannot be moved or replicated. Each message names the `setting` that asks for that.
{ lib }:
name: vm:
let
  inherit (lib) filter head optional;
  inherit (vm.evaluated.config) microvm;
  minimumQemu = "10.0";
  qemu = lib.getVersion microvm.qemu.package;
  notRaw = filter (volume: volume.imageType or "raw" != "raw") vm.persistentVolumes;

  ownSettings =
    filter
      (
        option:
        !lib.elem (microvm.${vm.hypervisor}.${option} or [ ]) [
          [ ]
          { }
          # guests.nix adds this for crosvm.
          [ "--disable-sandbox" ]
        ]
      )
      [
        "extraArgs"
        "extraConfig"
        "platformOEMStrings"
      ];
  changesUnderQemu = [
    "The VM restarts, and keeps its volumes."
  ]
  ++ optional (
    vm.hypervisor == "cloud-hypervisor" && microvm.vsock.cid != null
  ) "It sends no boot notification, so give it a ready check."
  ++ map (option: "microvm.${vm.hypervisor}.${option} is ignored.") ownSettings
  ++
    optional (microvm.interfaces != [ ])
      "Its interfaces can get other names${
        lib.optionalString (microvm.shares == [ ]) ", such as eth0, because they are on MMIO and not on PCI"
      }. Match them by MAC address."
  ++ optional (
    microvm.vsock.cid != null
  ) "No other QEMU guest may have the vsock CID ${toString microvm.vsock.cid}."
  ++ map (option: "QEMU refuses ${option}. Remove microvm.${option} from the guest.") (
    filter (option: microvm.${option} or 0 != 0) [
      "hotplugMem"
      "initialBalloonMem"
    ]
  )
  ++ optional microvm.hugepageMem "It gets no huge pages.";
  switch =
    if vm.config == null then
      "Build its runners for QEMU."
    else
      lib.concatStringsSep "\n  * " (
        [ ''To switch, add the line services.blixard.vms.${name}.hypervisor = "qemu";'' ]
        ++ changesUnderQemu
      );
in
{
  ofMove =
    setting:
    optional (vm.host != null) ''
      ${setting} needs a second host, but the VM is pinned to ${vm.host}.
      Remove the VM's option host, and use requires to limit the VM to certain hosts. To keep it pinned, use backups instead.
    ''
    ++ optional (vm.diskMiB == 0) ''
      ${setting} is set, but the VM has no volumes: its diskMiB is 0.
      Set the VM's option stateless = false, declare a volume in microvm.volumes, or set diskMiB for prebuilt runners. A VM without volumes moves and fails over without ${setting}.
    '';

  ofMirror =
    setting:
    optional (vm.hypervisor != "qemu") ''
      ${setting} requires QEMU, because ${vm.hypervisor} cannot mirror a disk.
      ${switch}
      To keep ${vm.hypervisor}, use backups${
        lib.optionalString (!vm.volumes.moveOnDrain) " and volumes.moveOnDrain = true"
      } instead, or shared storage.
    ''
    ++ optional (vm.config != null && vm.hypervisor == "qemu" && lib.versionOlder qemu minimumQemu) ''
      ${setting} requires QEMU ${minimumQemu} or newer, but the VM has QEMU ${qemu}.
      Update nixpkgs, or set microvm.qemu.package in its config to a newer QEMU.
    ''
    ++ optional (notRaw != [ ]) ''
      ${setting} requires raw images, but the volume "${(head notRaw).image}" has imageType = "${(head notRaw).imageType}".
      Convert the image with `qemu-img convert -O raw` while the VM is stopped, and remove imageType.
    '';
}
