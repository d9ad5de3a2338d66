# Public path of lib/with.nix.
import ./lib/with.nix
