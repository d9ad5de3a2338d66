# The disks and interfaces of a VM with `image`, which the runner, the manifest and the assertions share.
{ lib }:
let
  names = import ../lib/replica-names.nix { inherit lib; };
  inherit (import ../lib/ranges.nix { inherit lib; }) parseInterface;

  extraDiskSlots = lib.listToAttrs (
    map (slot: lib.nameValuePair "disk${toString slot}" slot) (lib.range 1 5)
  );
in
{
  inherit extraDiskSlots;

  hasCloudInit = image: image.cloudInit != null || image.cloudInitFile != null;

  # `image` may be null in these two.
  staticIps =
    image:
    lib.concatMap (interface: map (text: (parseInterface text).ip) interface.addresses)
      image.interfaces or [ ];
  usbSelectors =
    image:
    map (
      { id, serials }: id + lib.optionalString (serials != [ ]) ":${lib.concatStringsSep "," serials}"
    ) image.usb or [ ];

  disks =
    image:
    map (disk: disk // { file = "${disk.name}.img"; }) (
      [
        {
          inherit (image) sectorSize sizeMiB source;
          name = "root";
          slot = 0;
        }
      ]
      ++ lib.mapAttrsToList (name: disk: {
        inherit name;
        inherit (disk) sectorSize sizeMiB source;
        slot = extraDiskSlots.${name};
      }) (builtins.intersectAttrs extraDiskSlots image.extraDisks)
    );

  # The interfaces of replica k, with the attributes of microvm.nix's.
  interfaces =
    name: image: k:
    lib.imap0 (position: interface: {
      inherit position;
      inherit (interface)
        addresses
        bridge
        dns
        gateway
        model
        ;
      type = "tap";
      id = names.interfaceName "vm${lib.optionalString (position > 0) (toString position)}-${name}" k;
      mac = names.macAddress (lib.toLower (lib.defaultTo (names.defaultMac name (toString position)) interface.mac)) k;
    }) image.interfaces;
}
