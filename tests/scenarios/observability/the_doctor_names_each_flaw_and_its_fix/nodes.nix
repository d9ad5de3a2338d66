{ cluster }:
let
  host.services.blixard = {
    web.enable = true;
    web.certificateFile = "/etc/blixard/web.crt";
    web.keyFile = "/etc/blixard/web.key";
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
}
