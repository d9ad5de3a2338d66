{ cluster }:
cluster {
  hosts.alpha.services.blixard.backups = {
    directory = "/srv/backup";
    incremental = true;
  };
  vms.shop = {
    diskMiB = 32;
    memoryMiB = 128;
  };
}
