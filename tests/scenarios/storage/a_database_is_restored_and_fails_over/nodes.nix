{ cluster }:
let
  host.services.blixard.backups.directory = "/srv/backup";
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
  settings.lease = "fast";
  vms.shop = {
    diskMiB = 32;
    memoryMiB = 128;
    volumes.replicas = 2;
  };
}
