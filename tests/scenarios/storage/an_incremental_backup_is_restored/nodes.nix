{ cluster }:
cluster {
  hosts.alpha.services.blixard.backups.directory = "/srv/backup";
  vms.shop = {
    diskMiB = 32;
    memoryMiB = 128;
  };
}
