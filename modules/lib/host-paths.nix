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
  # The type of a path in a list with one entry on each line.
  absolutePath = lib.types.strMatching "/[^\n]*" // {
    description = "absolute path";
  };
  isInStore = isWithin builtins.storeDir;
  # Whether ProtectHome= hides the path.
  isAtHome = isWithinAny homes;
  # Whether sops-nix or agenix deletes the directory, and creates a new one, at every switch of the host.
  isOfSecrets = isWithinAny [
    "/run/agenix"
    "/run/secrets"
  ];
  # Whether a VM that is not pinned must not see the path.
  isHidden = isWithinAny (
    homes
    ++ [
      "/dev"
      "/proc"
      "/run/blixard"
      "/tmp"
      "/var/lib/blixard"
      "/var/tmp"
    ]
  );
}
