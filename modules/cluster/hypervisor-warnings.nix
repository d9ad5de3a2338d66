# Warnings about what a VM's hypervisor lacks, or is given past Blixard; see docs/reference/hypervisors.md.
{ lib }:
vm:
let
  inherit (lib)
    elem
    filter
    hasPrefix
    optional
    ;
  inherit (vm.evaluated.config) microvm;
  fromGuest = vm.config != null;
  use = ''Use microvm.hypervisor = "qemu" or "cloud-hypervisor".'';
  neverStops = elem vm.hypervisor [
    "alioth"
    "kvmtool"
    "stratovirt"
  ];
  hasNoSocket =
    if fromGuest then microvm.socket == null else !((lib.head vm.runners).canShutdown or true);
  unflushed = filter (
    drive: !(drive.is_read_only or false) && drive.cache_type or null != "Writeback"
  ) (microvm.firecracker.extraConfig.drives or [ ]);
  disks = lib.length microvm.volumes + lib.count lib.id [ microvm.storeOnDisk ];
  isDiskOption =
    argument: builtins.match "--?(drive|blockdev|hd[a-d]|disk|rwdisk|block|pmem)" argument != null;
  # An option may have several values, or one after an equals sign.
  disksIn =
    arguments:
    let
      words = lib.concatMap (word: lib.defaultTo [ word ] (builtins.match "(--[a-z]+)=(.*)" word)) (
        map toString arguments
      );
      optionAt = index: lib.findFirst (hasPrefix "-") "" (lib.reverseList (lib.take index words));
    in
    lib.ifilter0 (index: word: !hasPrefix "-" word && isDiskOption (optionAt index)) words;
  isReadOnly =
    value:
    builtins.match "(.*,)?(read-?only=(on|true)|ro(=true)?|media=cdrom|snapshot=on|discard_writes=on)(,.*)?" value
    != null;
  drivesOf =
    hypervisor:
    lib.optionals (hypervisor == "firecracker") microvm.firecracker.extraConfig.drives or [ ];
  ownDrives = drivesOf vm.hypervisor;
  images = map (volume: volume.image) microvm.volumes;
  pathsOf = map (drive: toString drive.path_on_host or "");
  # The writable disks that only the settings of this hypervisor name.
  extraDisksOf =
    hypervisor:
    filter (disk: !isReadOnly disk) (disksIn microvm.${hypervisor}.extraArgs or [ ])
    ++ lib.subtractLists images (
      pathsOf (filter (drive: !drive.is_read_only or false) (drivesOf hypervisor))
    );
  unseenDisks = extraDisksOf vm.hypervisor;
  overridden = lib.optionals vm.stated.hypervisor (
    lib.remove vm.hypervisor (import ../lib/hypervisors.nix)
  );
  droppedDisks = lib.optionals (ownDrives != [ ]) (lib.subtractLists (pathsOf ownDrives) images);
  faults = filter (fault: fault ? effect) (import ../lib/bad-versions.nix { inherit lib; } microvm);
  cutOff = "so every stop, update and drain forcibly powers the VM off, and unsynced writes and saved files are lost";
in
optional neverStops ''
  ${vm.hypervisor} cannot ask a guest to shut down, ${cutOff}.
  ${use}
''
++ optional (!neverStops && hasNoSocket) ''
  the hypervisor has no control socket to ask the guest to shut down, ${cutOff}.
  Remove microvm.socket = null from the guest.
''
++ optional (vm.hypervisor == "crosvm" && hasPrefix "aarch64" vm.system) ''
  microvm.nix does not ask a guest of crosvm to shut down on ${vm.system}, ${cutOff}.
  ${use}
''
++ optional (vm.hypervisor == "firecracker" && hasPrefix "aarch64" vm.system) ''
  Firecracker cannot ask a guest to shut down on ${vm.system}, so every stop waits for the stop timeout and then kills the VM.
  ${use}
''
++
  optional
    (vm.hypervisor == "firecracker" && (if fromGuest then unflushed != [ ] else vm.diskMiB > 0))
    ''
      Firecracker ignores the guest's flush requests unless a drive has cache_type = "Writeback", so a power cut can lose committed writes.
      Declare the VM with config and without microvm.firecracker.extraConfig.drives, or set that for each writable drive.
    ''
++ optional (!vm.kvm && vm.hypervisor != "qemu") ''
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
  optional (vm.hypervisor == "qemu" && microvm.qemu.machine == "microvm" && microvm.mem == 2048) ''
    QEMU hangs with exactly 2048 MiB.
    In the guest, set microvm.mem = 2050; in place of that size.
  ''
  ++ optional (unseenDisks != [ ] && vm.host == null) ''
    the writable disk "${lib.head unseenDisks}" is not a volume, so the VM may start on another host without its data.
    Declare it in microvm.volumes instead, or set the VM's option host.
  ''
  ++ lib.concatMap (
    other:
    map (disk: ''
      the guest loses its disk "${disk}", because ${vm.hypervisor} ignores microvm.${other}.
      Declare it in microvm.volumes instead, or remove the VM's option hypervisor.
    '') (extraDisksOf other)
  ) overridden
  ++ optional (droppedDisks != [ ]) ''
    microvm.firecracker.extraConfig.drives replaces all drives, and lacks ${lib.concatStringsSep ", " droppedDisks}. Credentials, saved files and the login key are disks too.
    Remove that list. Blixard sets cache_type = "Writeback" itself.
  ''
  ++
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
