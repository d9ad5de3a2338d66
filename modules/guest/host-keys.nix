# Imported by every guest: it has only those of NixOS's default SSH host keys that it keeps or needs.
#
# Current clients prefer the ML-DSA and ECDSA keys. A guest that keeps only its Ed25519 key would generate those at every start,
# and clients would then refuse to log in. The RSA key is slow to generate, and the cluster's own login does not need it.
{
  config,
  lib,
  options,
  ...
}:
let
  inherit (import ../lib/host-paths.nix { inherit lib; }) isWithin;
  isSaved =
    key: lib.any (saved: isWithin (lib.removeSuffix "/" saved) key.path) config.blixard.savedFiles;
  # See private-login.nix.
  hasClients = options.services.openssh.enable.highestPrio <= (lib.mkDefault null).priority;
  isOffered =
    key:
    key.type == "ed25519"
    || isSaved key
    || hasClients && (key.type == "rsa" || config.blixard.rootVolumes != [ ]);
in
{
  # Any definition in the guest replaces this one, even with `mkDefault`.
  services.openssh.hostKeys = lib.mkOverride 1400 (
    lib.filter isOffered options.services.openssh.hostKeys.default
  );
}
