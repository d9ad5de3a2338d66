{ cluster }:
let
  common = import ../common.nix;
  host = {
    imports = [ common.host ];
    services.blixard.usbDevices = [ "0403:6001" ];
  };
in
cluster {
  hosts = {
    alpha = common.witness;
    beta = host;
    gamma = host;
  };
}
