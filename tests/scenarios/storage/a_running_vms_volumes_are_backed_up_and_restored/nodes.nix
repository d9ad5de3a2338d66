{ cluster }:
cluster {
  hosts = {
    alpha.services.blixard.backups = {
      directory = "/srv/backup";
      keep = 2;
    };
    beta = { };
  };
  vms.disks = {
    diskMiB = 16;
    host = "alpha";
  };
}
