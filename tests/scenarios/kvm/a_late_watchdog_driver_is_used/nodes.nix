{ cluster }:
let
  inherit (import ../common.nix) host;
in
cluster {
  hosts.alpha = host;
}
