{ cluster }:
let
  inherit (import ../common.nix) host witness;
in
cluster {
  hosts = {
    alpha = witness;
    beta = host;
    gamma = host;
  };
}
