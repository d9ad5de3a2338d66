{ cluster }:
let
  host.services.blixard = {
    metrics.enable = true;
    openFirewall = true;
    tunnel.enable = true;
    settings.resources.cpus = 8;
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
  };
  servers = [ "alpha" ];
}
