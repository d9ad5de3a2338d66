# The QEMU arguments of one replica of a VM with `image`, as a list of lines.
#
# The machine type has a version and every device has a fixed address, so the guest's hardware depends neither on the host nor
# on the version of QEMU. Guests tie their interface names, boot entries and licences to it, so do not move a device.
#
#   0x02  display       0x05  random numbers     0x08-0x0f  interfaces     0x1d  credentials
#   0x03  USB           0x06  SCSI or SATA       0x10-0x15  virtio disks   0x1e  cloud-init
#   0x04  guest agent                            0x18-0x1c  free
{
  lib,
  vm,
  instance,
  disks,
  interfaces,
  # OVMF's code
  uefiFirmware,
  hasCloudInit,
}:
let
  inherit (lib) concatMap optional optionals;
  inherit (vm) cpuModel image;
  names = import ../lib/replica-names.nix { inherit lib; };
  cpuModels = import ../lib/cpu-models.nix { inherit lib; };

  option = name: value: "-${name} ${lib.escapeShellArg value}";
  device = option "device";
  drive = option "drive";
  address = slot: "addr=0x${lib.toLower (lib.toHexString slot)}";
  # A comma in a value is written twice.
  file = path: "file=${lib.replaceStrings [ "," ] [ ",," ] "${path}"}";

  defaultCpu = if vm.kvm then "host" else "max";
  machine = [
    # Without -no-reboot, because the reboots of an installer or an update would count as a crash loop.
    "-nodefaults -no-user-config -display none -sandbox on"
    (option "name" instance)
    (option "uuid" (lib.defaultTo (names.asUuid (names.machineId instance)) image.uuid))
    (option "machine" image.machine)
    (option "accel" (if vm.kvm then "kvm" else "tcg,tb-size=128"))
    (option "cpu" (if cpuModel == null then defaultCpu else cpuModels.toArgument cpuModel))
    (option "smp" "${toString vm.vcpus},sockets=1,cores=${toString vm.vcpus},threads=1")
    (option "m" "${toString vm.memoryMiB}M")
    "-qmp unix:${instance}.sock,server=on,wait=off"
    "-chardev stdio,id=stdio,signal=off -serial chardev:stdio"
    # A guest that reports its panic exits, so that the restart policy applies.
    "-device pvpanic -action panic=exit-failure"
    "-device VGA,addr=0x2 -vnc unix:blixard-vnc.sock"
    # The host attaches the devices of image.usb to the running guest.
    "-device qemu-xhci,addr=0x3${
      lib.optionalString (image.usb != [ ]) ",p2=15,p3=15"
    } -device usb-tablet"
    "-device virtio-serial-pci,addr=0x4"
    "-chardev socket,id=guest-agent,path=blixard-guest-agent.sock,server=on,wait=off"
    "-device virtserialport,chardev=guest-agent,name=org.qemu.guest_agent.0"
    "-device virtio-rng-pci,addr=0x5"
  ];

  firmware = optionals (image.firmware == "uefi") [
    (drive "if=pflash,unit=0,format=raw,readonly=on,${file uefiFirmware}")
    (drive "if=pflash,unit=1,format=raw,file=efivars.img")
  ];

  controller =
    optional (image.diskBus == "scsi") (device "virtio-scsi-pci,id=scsi,addr=0x6")
    ++ optional (image.diskBus == "sata") (device "ahci,id=sata,addr=0x6");
  ofDisk =
    disk:
    let
      attachment = {
        virtio = "virtio-blk-pci,${address (16 + disk.slot)}";
        scsi = "scsi-hd,bus=scsi.0,scsi-id=${toString disk.slot}";
        sata = "ide-hd,bus=sata.${toString disk.slot}";
      };
      boot = lib.optionalString (disk.slot == 0) ",bootindex=1";
      sectors = lib.optionalString (
        disk.sectorSize == 4096
      ) ",logical_block_size=4096,physical_block_size=4096";
    in
    [
      (drive "if=none,id=${disk.name},format=raw,discard=unmap,werror=stop,file=${disk.file}")
      (device "${attachment.${image.diskBus}},drive=${disk.name},serial=${disk.name}${boot}${sectors}")
    ];
  cdrom = optionals (image.cdrom != null) [
    (drive "if=none,id=cdrom,format=raw,readonly=on,${file image.cdrom}")
    (device "ide-cd,bus=ide.1,drive=cdrom,bootindex=2")
  ];
  # The launcher provides these.
  ofRuntimeDisk = name: slot: [
    (drive "if=none,id=${name},format=raw,readonly=on,file=${name}.disk")
    (device "virtio-blk-pci,${address slot},drive=${name},serial=blixard-${name}")
  ];

  ofInterface =
    interface:
    let
      id = "net${toString interface.position}";
      model = if interface.model == "virtio" then "virtio-net-pci" else interface.model;
      vhost = lib.optionalString (image.vhostNet && interface.model == "virtio") ",vhost=on";
      queues = lib.optionalString (image.netQueues > 1) ",queues=${toString image.netQueues}";
      vectors =
        lib.optionalString (image.netQueues > 1)
          ",mq=on,vectors=${toString (2 * image.netQueues + 2)}";
    in
    [
      (option "netdev" "tap,id=${id},ifname=${interface.id},script=no,downscript=no${vhost}${queues}")
      (device "${model},${
        address (8 + interface.position)
      },netdev=${id},mac=${interface.mac},romfile=${vectors}")
    ];
in
machine
++ firmware
++ controller
++ concatMap ofDisk disks
++ cdrom
++ optionals (vm.credentials != { }) (ofRuntimeDisk "credentials" 29)
++ optionals hasCloudInit (ofRuntimeDisk "cloud-init" 30)
++ concatMap ofInterface interfaces
++ optional (image.extraArgs != [ ]) (lib.escapeShellArgs image.extraArgs)
