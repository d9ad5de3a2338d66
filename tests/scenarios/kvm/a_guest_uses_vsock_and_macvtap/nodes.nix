{ cluster }:
let
  inherit (import ../common.nix) guest host;
in
cluster {
  hosts.alpha = host;
  vms.db = guest;
}
