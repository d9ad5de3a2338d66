# `web` has a 9p share, so it cannot migrate.
{ cluster }:
let
  host.services.blixard.settings.resources.cpu_overcommit = 2;
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
  vms = {
    cache = {
      memoryMiB = 128;
      minHealthySeconds = 0;
    };
    mail = {
      memoryMiB = 128;
      diskMiB = 32;
      minHealthySeconds = 0;
      volumes.replicas = 2;
    };
    web = { };
  };
}
