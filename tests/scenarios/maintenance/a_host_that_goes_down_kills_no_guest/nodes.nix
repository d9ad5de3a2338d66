{ cluster }:
let
  host.services.blixard.settings.resources.cpus = 4;
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
}
