# The disks and interfaces of a VM with `image`, which the runner, the manifest and the assertions share.
{ lib }:
let
  names = import ../lib/replica-names.nix { inherit lib; };

  # A locally administered address. Its last byte leaves room for 256 replicas.
  defaultMac =
    name: position:
    let
      hash = builtins.hashString "sha256" "blixard:${name}:${toString position}";
    in
    "02:${lib.concatStringsSep ":" (lib.genList (n: lib.substring (2 * n) 2 hash) 4)}:00";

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
      mac = names.macAddress (lib.toLower (lib.defaultTo (defaultMac name position) interface.mac)) k;
    }) image.interfaces;
}
