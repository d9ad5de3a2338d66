# Public path of lib/one-manifest.nix.
import ./lib/one-manifest.nix
