# Warnings about what a VM's hypervisor lacks; see docs/manual/hypervisors.md.
{ lib }:
vm:
let
  inherit (lib)
    elem
    filter
    optional
    ;
  inherit (vm.evaluated.config) microvm;
  fromGuest = vm.config != null;
  use = ''Use microvm.hypervisor = "qemu" or "cloud-hypervisor".'';
  disks = lib.length microvm.volumes + lib.count lib.id [ microvm.storeOnDisk ];
  faults = filter (fault: fault ? effect) (import ../lib/bad-versions.nix { inherit lib; } microvm);
in
optional (!vm.kvm && vm.hypervisor != "qemu") ''
  ${vm.hypervisor} requires KVM, so with kvm = false the VM may be placed on a host where it cannot start.
  Remove the VM's option kvm.
''
++
  optional
    (
      !fromGuest
      && vm.stated.hypervisor
      && lib.any (runner: runner.hypervisor or vm.hypervisor != vm.hypervisor) vm.runners
    )
    ''
      its runners are not built for ${vm.hypervisor}, and the VM's option hypervisor cannot change them.
      Remove that option, or declare the VM with config.
    ''
++ lib.optionals fromGuest (
  optional
    (
      microvm.hugepageMem
      && !elem vm.hypervisor [
        "cloud-hypervisor"
        "crosvm"
      ]
    )
    ''
      microvm.hugepageMem has no effect with ${vm.hypervisor}.
      Remove it.
    ''
  ++
    optional
      (
        microvm.hugepageMem && vm.hypervisor == "cloud-hypervisor" && vm.host == null && vm.requires == { }
      )
      ''
        microvm.hugepageMem is not considered in placement, so the VM may be placed on a host without huge pages, where it fails to start.
        Give the hosts that have them a label, and set the VM's option requires.
      ''
  ++ map (fault: ''
    ${vm.hypervisor} ${lib.getVersion microvm.${vm.hypervisor}.package} ${fault.effect}.
    Update nixpkgs, or set microvm.${vm.hypervisor}.package to version ${fault.instead}.
  '') faults
  ++ optional (vm.hypervisor == "crosvm" && lib.any (share: share.proto == "9p") microvm.shares) ''
    9p shares do not work with microvm.nix's runner for crosvm.
    Set proto = "virtiofs" in the share.
  ''
  ++ optional (vm.hypervisor == "stratovirt" && microvm.vsock.cid != null) ''
    microvm.vsock.cid has no effect with stratovirt, so `blixard ssh` needs a network.
    ${use}
  ''
  ++ optional (vm.hypervisor == "stratovirt" && disks > 4) ''
    the VM has ${toString disks} disks, including those for its store, login key, credentials and saved files, and some versions of stratovirt support only four.
    ${use}
  ''
)
