# Build-time checks of VMs with `image`: of their options, and of the images themselves.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib) head optional;
  cfg = config.services.blixard;
  devices = import ../image/devices.nix { inherit lib; };
  inherit (import ../lib/host-paths.nix { inherit lib; }) isInStore;
  addressRefusals = import ./address-refusals.nix { inherit cfg lib; };
  usbRefusals = import ./usb-refusals.nix { inherit cfg lib; };
  eachVm = import ../lib/each-vm.nix cfg;

  # The hardware that a disk must suit, unless the options do not describe how the guest boots. The agent's BOOT_OVERRIDES has
  # the same arguments.
  hardwareOf =
    image: disk:
    lib.optionalString
      (
        !lib.any (
          argument: builtins.match "-kernel|-bios|.*[.]logical_block_size.*" argument != null
        ) image.extraArgs
      )
      (
        " --sector-size ${toString disk.sectorSize}"
        + lib.optionalString (disk.slot == 0 && image.cdrom == null) " --firmware ${image.firmware}"
      );

  # The images of a VM, each with the arguments that check it.
  imagesOf =
    image:
    lib.filter (each: each.file != null) (
      map (disk: {
        file = disk.source;
        arguments = "--size ${toString disk.sizeMiB}M${hardwareOf image disk}";
      }) (devices.disks image)
      ++ [
        {
          file = image.cdrom;
          arguments = "--cdrom";
        }
      ]
    );

  # The keys of a cloud-config that have a password or a private key in plain text.
  secretKeys =
    cloudConfig:
    let
      users = lib.filter lib.isAttrs (
        lib.toList (cloudConfig.users or [ ]) ++ [ (cloudConfig.user or null) ]
      );
      # crypt(3) hashes start with a dollar sign.
      isPlain =
        password: password != null && builtins.match "R|RANDOM|[$!*].*" (toString password) == null;
      hasPlain = key: lib.any (user: isPlain (user.${key} or null));
      listed = lib.concatMap (lib.splitString "\n") (lib.toList (cloudConfig.chpasswd.list or [ ]));
      isPlainLine = line: line != "" && isPlain (lib.last (lib.splitString ":" line));
    in
    optional (isPlain (cloudConfig.password or null)) "password"
    ++ optional (hasPlain "passwd" users) "passwd"
    ++ optional (lib.any (
      user: user ? plain_text_passwd || user ? plain-text-passwd
    ) users) "plain_text_passwd"
    ++ optional (
      lib.any isPlainLine listed || hasPlain "password" (cloudConfig.chpasswd.users or [ ])
    ) "chpasswd"
    ++ optional (lib.any (lib.hasSuffix "_private") (
      lib.attrNames (cloudConfig.ssh_keys or { })
    )) "ssh_keys";

  # Option → whether it is set, although it applies only to other kinds of guests.
  inapplicable = vm: {
    inherit (vm) notifies;
    hotplugMiB = vm.hotplugMiB != null;
    keepInterfaceNames = vm.keepInterfaceNames != null;
    savedFiles = vm.savedFiles != [ ];
    scratchVolumes = vm.scratchVolumes != [ ];
    specialArgs = vm.specialArgs != { };
    unbridgedInterfaces = vm.unbridgedInterfaces != [ ];
    sharedStorage = vm.sharedStorage.mountPoint != null;
    "updatePolicy = \"live\"" = vm.updatePolicy == "live";
  };
  needingCloudInit = vm: {
    inherit (vm) clusterAddresses;
    credentials = vm.credentials != { };
    hostName = vm.hostName != null;
    "image.interfaces.*.addresses" = devices.staticIps vm.image != [ ];
  };
  setOptions = options: lib.attrNames (lib.filterAttrs (_: lib.id) options);

  refusals =
    vm:
    let
      inherit (vm) image;
      qemuVersion = lib.getVersion (lib.defaultTo pkgs vm.pkgs).qemu_kvm;
      machineVersion = lib.last (lib.splitString "-" image.machine);
      secrets = secretKeys (lib.defaultTo { } image.cloudInit);
      outside = lib.filter (each: !isInStore "${each.file}") (imagesOf image);
      badDisks = lib.attrNames (removeAttrs image.extraDisks (lib.attrNames devices.extraDiskSlots));
    in
    map (option: ''
      ${option} applies only to NixOS guests, and the VM has an image.
      Remove it.
    '') (setOptions (inapplicable vm))
    ++ lib.optionals (!devices.hasCloudInit image) (
      map (option: ''
        ${option} reaches a guest from an image only through cloud-init.
        Set image.cloudInit = { } if the guest has cloud-init, or remove ${option}.
      '') (setOptions (needingCloudInit vm))
    )
    ++ optional (!vm.stated.memoryMiB) ''
      the size of the guest's memory cannot be read from an image.
      Set the VM's option memoryMiB.
    ''
    ++ optional vm.stated.diskMiB ''
      diskMiB is the sum of the VM's disks.
      Remove it, and set image.sizeMiB.
    ''
    ++ optional (vm.hypervisor != "qemu") ''
      a guest from an image runs only under QEMU.
      Remove the VM's option hypervisor.
    ''
    ++ optional (vm.system != "x86_64-linux" || vm.guestSystem != "x86_64-linux") ''
      a guest from an image runs only on x86_64 hosts.
      Set the VM's option pkgs to the packages for x86_64-linux, and do not set system.
    ''
    ++ optional (lib.versionOlder qemuVersion machineVersion) ''
      the machine type ${image.machine} is newer than QEMU ${qemuVersion}.
      Update nixpkgs, or set image.machine to an older version.
    ''
    # QEMU has one major version each year, and removes a machine type after six years.
    ++
      optional
        (lib.toInt (lib.versions.major machineVersion) + 6 <= lib.toInt (lib.versions.major qemuVersion))
        ''
          the machine type ${image.machine} is too old for QEMU ${qemuVersion}.
          Set image.machine to a newer version.
        ''
    ++ optional (outside != [ ]) ''
      the image ${(head outside).file} is not in the Nix store, so other hosts do not have it.
      Fetch it with pkgs.fetchurl, or copy it to a volume with `blixard volume import --whole-disk`.
    ''
    ++ optional (badDisks != [ ]) ''
      "${head badDisks}" is not a valid name in image.extraDisks.
      Use disk1 to disk5.
    ''
    ++ optional (lib.length image.interfaces > 8) ''
      image.interfaces has more than 8 interfaces.
      Remove some, and use VLANs in the guest.
    ''
    ++ optional (image.sectorSize != 512 && image.firmware == "bios") ''
      a BIOS cannot boot from a disk with 4096-byte sectors.
      Set image.firmware = "uefi", or use an image for 512-byte sectors.
    ''
    ++
      optional (image.diskBus == "sata" && lib.any (disk: disk.sectorSize != 512) (devices.disks image))
        ''
          SATA disks have only 512-byte sectors.
          Set image.diskBus to "virtio" or "scsi".
        ''
    ++
      optional
        (image.vhostNet && !(vm.kvm && lib.any (interface: interface.model == "virtio") image.interfaces))
        ''
          image.vhostNet requires KVM and a virtio interface.
          Remove it.
        ''
    ++ optional (vm.stated.cpuModel && vm.cpuModel == "host" && !vm.kvm) ''
      the CPU model "host" requires KVM.
      Set cpuModel = null.
    ''
    ++
      optional (image.netQueues > 1 && lib.any (interface: interface.model != "virtio") image.interfaces)
        ''
          only virtio interfaces have several queues.
          Remove image.netQueues, or set the model of all interfaces to "virtio".
        ''
    ++ optional (image.netQueues > vm.vcpus) ''
      a guest uses at most one queue for each vCPU.
      Set image.netQueues to at most ${toString vm.vcpus}.
    ''
    ++ optional (image.uuid != null && vm.replicas > 1) ''
      its ${toString vm.replicas} replicas cannot all have the same image.uuid.
      Remove image.uuid: each replica gets its own.
    ''
    ++ optional (image.cloudInit != null && image.cloudInitFile != null) ''
      image.cloudInit and image.cloudInitFile both provide the user data.
      Move the cloud-config into the file, and remove image.cloudInit.
    ''
    ++ optional (secrets != [ ]) ''
      ${head secrets} in image.cloudInit would put a secret into the world-readable Nix store.
      Use a password hash, or move the cloud-config into a file outside the store and set image.cloudInitFile.
    ''
    ++ optional (image.cloudInitFile != null && isInStore image.cloudInitFile) ''
      image.cloudInitFile is in the Nix store, which is world-readable.
      Use the path of a file outside the store, written as a string, or set image.cloudInit.
    '';

  checkImage =
    each:
    pkgs.runCommand "blixard-checked-image" { nativeBuildInputs = import ../image/unpackers.nix pkgs; }
      ''
        ${lib.getExe cfg.package} check-image ${lib.escapeShellArg "${each.file}"} ${each.arguments}
        touch $out
      '';
  canCheck = pkgs.stdenv.buildPlatform.canExecute pkgs.stdenv.hostPlatform;

  withOption = name: map (text: "services.blixard.vms.${name}: ${text}");
  partOf = name: vm: {
    summary.imageUsb = vm.image.usb or [ ];
    imageChecks = lib.optionals (vm.image != null && canCheck) (map checkImage (imagesOf vm.image));
    refusals = lib.optionals (vm.image != null) (withOption name (refusals vm ++ addressRefusals vm));
  };
  ofUsb = lib.mapAttrsToList (name: vm: withOption name (usbRefusals name vm)) cfg.summaries;
in
{
  services.blixard.ownParts = eachVm partOf;
  assertions = lib.mkIf (cfg.enable or true) (
    map (message: {
      assertion = false;
      inherit message;
    }) (lib.concatLists ofUsb)
  );
}
