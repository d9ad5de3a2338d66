# Imported by every guest: it has NixOS's default SSH host keys other than Ed25519 and RSA only if it saves them.
#
# Current clients prefer the ML-DSA and ECDSA keys. A guest that keeps only its Ed25519 key would generate those at every start,
# and clients would then refuse to log in.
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
  isOffered =
    key:
    lib.elem key.type [
      "ed25519"
      "rsa"
    ]
    || isSaved key;
in
{
  # Any definition in the guest replaces this one, even with `mkDefault`.
  services.openssh.hostKeys = lib.mkOverride 1400 (
    lib.filter isOffered options.services.openssh.hostKeys.default
  );
}
