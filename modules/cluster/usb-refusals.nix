# Takes the summary of a VM with `image`, and returns why it cannot have its USB devices. No device may match two
# declarations, so the scheduler need not count them.
{ cfg, lib }:
name: vm:
let
  inherit (lib) optional;
  usb = vm.imageUsb;

  overlaps =
    a: b:
    a.id == b.id
    && (a.serials == [ ] || b.serials == [ ] || lib.intersectLists a.serials b.serials != [ ]);
  # A NixOS guest names its device with QEMU's options.
  isNamedBy =
    device: path:
    lib.all (half: lib.hasInfix "id=0x${half}" (lib.toLower path)) (lib.splitString ":" device.id);
  claims =
    device: other:
    lib.count (overlaps device) other.imageUsb + lib.count (isNamedBy device) other.uses.usb or [ ];
  neighbours = lib.filterAttrs (
    _: other: vm.host == null || other.host == null || other.host == vm.host
  ) cfg.summaries;

  # Each pair is reported once.
  others = lib.filterAttrs (other: own: other < name || own.imageUsb == [ ]) neighbours;

  ofDevice =
    device:
    optional (claims device vm > 1) ''
      one USB device ${device.id} could match two declarations in image.usb.
      Give each its own serials. Devices without serial numbers cannot be told apart, so replace one with another product.
    ''
    ++ map (other: ''
      one USB device ${device.id} could match two declarations, of ${name} and of ${other}.
      Give each its own serials, or pin the VMs to different hosts.
    '') (lib.attrNames (lib.filterAttrs (_: own: claims device own > 0) others));
in
optional (usb != [ ] && vm.replicas > 1) ''
  its ${toString vm.replicas} replicas cannot share a USB device.
  Declare one VM for each device.
''
++ optional (lib.length usb > 8 || lib.any (device: lib.length device.serials > 32) usb) ''
  image.usb has more than 8 devices, or more than 32 serials for one.
  Remove some.
''
++ lib.unique (lib.concatMap ofDevice usb)
