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
  vms.shop = guest // {
    diskMiB = 32;
    volumes.replicas = 2;
  };
}
