# Public path of lib/mk-manifest.nix.
import ./lib/mk-manifest.nix
