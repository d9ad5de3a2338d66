{ cluster }:
let
  common = import ../common.nix;
  host = {
    imports = [ common.host ];
    services.blixard = {
      openFirewall = true;
      networks.backend.private.subnet = "10.80.0.0/24";
    };
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
  };
  servers = [ "alpha" ];
  vms.web = common.guest;
}
