{ cluster }:
let
  host.services.blixard.backups = {
    directory = "/srv/backup";
    bootTestSchedule = "Sat 05:00";
  };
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
    ready = "http://192.168.1.170/cgi-bin/sql";
    probationSeconds = 1;
  };
}
