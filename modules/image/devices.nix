# The disks and interfaces of a VM with `image`, which the runner, the manifest and the assertions share.
{ lib }:
let
  names = import ../lib/replica-names.nix { inherit lib; };

  extraDiskSlots = lib.listToAttrs (
    map (slot: lib.nameValuePair "disk${toString slot}" slot) (lib.range 1 5)
  );
in
{
  inherit extraDiskSlots;

  hasCloudInit = image: image.cloudInit != null || image.cloudInitFile != null;

  disks =
    image:
    map (disk: disk // { file = "${disk.name}.img"; }) (
      [
        {
          inherit (image) sizeMiB source;
          name = "root";
          slot = 0;
        }
      ]
      ++ lib.mapAttrsToList (name: disk: {
        inherit name;
        inherit (disk) sizeMiB source;
        slot = extraDiskSlots.${name};
      }) (builtins.intersectAttrs extraDiskSlots image.extraDisks)
    );

  # The interfaces of replica k, with the attributes of microvm.nix's.
  interfaces =
    name: image: k:
    lib.imap0 (position: interface: {
      inherit position;
      inherit (interface) bridge model;
      type = "tap";
      id = names.interfaceName "vm${lib.optionalString (position > 0) (toString position)}-${name}" k;
      mac = names.macAddress (lib.toLower (lib.defaultTo (names.defaultMac name (toString position)) interface.mac)) k;
    }) image.interfaces;
}
