{ cluster }:
let
  host.services.blixard = {
    openFirewall = true;
    tunnel.enable = true;
    settings.resources.cpus = 8;
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
  settings.lease = "fast";
}
