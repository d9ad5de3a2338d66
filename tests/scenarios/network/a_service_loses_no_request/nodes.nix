{ cluster }:
let
  host.services.blixard = {
    openFirewall = true;
    networks.backend.private.subnet = "10.80.0.0/24";
    settings.resources.cpus = 4;
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
  settings.lease = "fast";
  vms.web = {
    replicas = 2;
    ready = "tcp://:80";
  };
  vms.cache = {
    memoryMiB = 128;
    ready = "tcp://:80";
    migration.live = "always";
  };
}
