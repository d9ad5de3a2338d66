# Why a VM's disks would lose data in normal operation; see docs/manual/hypervisors.md. Each message names the fix.
{ lib }:
vm:
let
  inherit (lib)
    elem
    filter
    hasPrefix
    head
    optional
    ;
  inherit (import ../lib/host-paths.nix { inherit lib; }) isInStore;
  guest = vm.evaluated.config;
  inherit (guest) microvm;
  fromGuest = vm.config != null;
  # The VM's option would fail on a hypervisor that assertions.nix refuses with a better message.
  inherit (if fromGuest then microvm else vm) hypervisor;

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
    name: lib.optionals (name == "firecracker") microvm.firecracker.extraConfig.drives or [ ];
  ownDrives = drivesOf hypervisor;
  images = map (volume: volume.image) microvm.volumes;
  pathsOf = map (drive: toString drive.path_on_host or "");
  # The writable disks that only the settings of this hypervisor name.
  extraDisksOf =
    name:
    filter (disk: !isReadOnly disk) (disksIn microvm.${name}.extraArgs or [ ])
    ++ lib.subtractLists images (
      pathsOf (filter (drive: !drive.is_read_only or false) (drivesOf name))
    );
  unseenDisks = extraDisksOf hypervisor;
  overridden = lib.optionals vm.stated.hypervisor (
    lib.remove hypervisor (import ../lib/hypervisors.nix)
  );
  droppedDisks = lib.optionals (ownDrives != [ ]) (lib.subtractLists (pathsOf ownDrives) images);
  unflushed = filter (
    drive: !(drive.is_read_only or false) && drive.cache_type or null != "Writeback"
  ) ownDrives;

  writable = filter (volume: !volume.readOnly) vm.persistentVolumes;
  local = lib.optionals (vm.sharedStorage.mountPoint == null) vm.ownVolumes;
  # Another refusal covers a path that leaves the VM's directory.
  overlooked = filter (
    volume: builtins.match "([.]/)?[^./][^/]*|.*[.][.].*" volume.image == null
  ) local;
  # preStart may recreate an image on any host.
  withData = filter (volume: !volume.readOnly && !lib.hasInfix volume.image microvm.preStart) local;

  # microvm.nix names the disks vda, vdb and so on: the store, the volumes, and then those in the hypervisor's arguments.
  firstAdded = lib.lists.findFirstIndex (
    image:
    elem image [
      "blixard-root.img"
      "login.pub"
    ]
  ) null images;
  shiftedLetters = lib.optionals (firstAdded != null) (
    lib.drop (firstAdded + lib.count lib.id [ microvm.storeOnDisk ]) lib.lowerChars
  );
  mountPoints = lib.catAttrs "mountPoint" microvm.volumes;
  ownDevices = lib.catAttrs "device" (
    filter (fs: !elem fs.mountPoint mountPoints) (lib.attrValues guest.fileSystems) ++ guest.swapDevices
  );
  shifted = filter (
    device: lib.any (letter: hasPrefix "/dev/vd${letter}" (toString device)) shiftedLetters
  ) ownDevices;

  hasData =
    if fromGuest then
      writable != [ ]
      || unseenDisks != [ ]
      || vm.savedFiles != [ ]
      || lib.any (share: !share.readOnly && !isInStore share.source) microvm.shares
    else
      vm.diskMiB > 0;
  hasSocket = if fromGuest then microvm.socket != null else (head vm.runners).canShutdown or true;
  neverShutsDown =
    elem hypervisor [
      "alioth"
      "kvmtool"
      "stratovirt"
    ]
    ||
      hasPrefix "aarch64" vm.system
      && elem hypervisor [
        "crosvm"
        "firecracker"
      ];
  cutOff = "so every stop, update and drain would cut the VM's power, and lose its unsynced data";
  orStateless = lib.optionalString vm.hasRootVolume " If the VM has no data, set its option stateless = true instead.";
in
optional (hasData && neverShutsDown) ''
  ${hypervisor} cannot ask a guest to shut down on ${vm.system}, ${cutOff}.
  Use microvm.hypervisor = "qemu" or "cloud-hypervisor".${orStateless}
''
++ optional (hasData && !neverShutsDown && !hasSocket) ''
  the hypervisor has no control socket to ask the guest to shut down, ${cutOff}.
  Remove microvm.socket = null from the guest.${orStateless}
''
++ lib.optionals fromGuest (
  map (volume: ''
    the volume "${volume.image}" is hidden or in a subdirectory, so it would not be backed up, moved or checked before a start.
    Use a plain file name such as "data.img", and move the existing image there while the VM is stopped.
  '') overlooked
  ++
    optional
      (
        vm.host == null && vm.diskMiB == 0 && withData != [ ] && !(vm.hasRootVolume && vm.stateless == null)
      )
      ''
        diskMiB is 0, so the VM could start on another host without its volume "${(head withData).image}".
        Remove diskMiB to keep the VM with its data, or list the image in the VM's option scratchVolumes.
      ''
  ++ optional (unseenDisks != [ ] && vm.host == null) ''
    the writable disk "${head unseenDisks}" is not a volume, so the VM could start on another host without its data.
    Declare it in microvm.volumes instead, or set the VM's option host.
  ''
  ++ lib.concatMap (
    other:
    map (disk: ''
      the guest would lose its disk "${disk}", because ${hypervisor} ignores microvm.${other}.
      Declare it in microvm.volumes instead, or remove the VM's option hypervisor.
    '') (extraDisksOf other)
  ) overridden
  ++ map (device: ''
    the guest uses ${device}, but Blixard's own disks come before those in the hypervisor's arguments, and change their letters.
    Name the disk by its label or UUID, as in /dev/disk/by-label/data.
  '') shifted
  ++ optional (droppedDisks != [ ]) ''
    microvm.firecracker.extraConfig.drives replaces all drives, and lacks ${lib.concatStringsSep ", " droppedDisks}. The root volume, credentials, saved files and the login key are disks too.
    Remove that list. Blixard sets cache_type = "Writeback" itself.
  ''
  ++ optional (droppedDisks == [ ] && unflushed != [ ]) ''
    Firecracker ignores the guest's flush requests for the drive "${head (pathsOf unflushed)}", so a power cut could lose committed writes.
    Remove microvm.firecracker.extraConfig.drives, or set cache_type = "Writeback" for each writable drive.
  ''
)
