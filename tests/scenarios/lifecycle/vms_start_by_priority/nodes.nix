{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta.services.blixard.settings.resources.cpus = 4;
  };
  servers = [ "alpha" ];
}
