{ cluster }:
let
  inherit (import ../common.nix) guest host witness;
in
cluster {
  hosts = {
    alpha = witness;
    beta = host;
    gamma = host;
  };
  vms.web = guest;
}
