# Classifies the absolute paths on a host that a VM uses.
{ lib }:
let
  isWithin = directory: path: directory == "/" || lib.hasPrefix "${directory}/" "${path}/";
  isWithinAny = directories: path: lib.any (directory: isWithin directory path) directories;
  homes = [
    "/home"
    "/root"
    "/run/user"
  ];
in
{
  inherit isWithin;
  isInStore = isWithin builtins.storeDir;
  # Whether ProtectHome= hides the path.
  isAtHome = isWithinAny homes;
  # Whether the sandbox hides the path from a VM that is not pinned.
  isHidden = isWithinAny (
    homes
    ++ [
      "/dev"
      "/run/blixard"
      "/tmp"
      "/var/lib/blixard"
      "/var/tmp"
    ]
  );
}
