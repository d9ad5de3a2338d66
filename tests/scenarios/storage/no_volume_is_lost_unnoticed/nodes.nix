{ cluster }:
cluster {
  hosts.alpha.services.blixard.backups = {
    directory = "/srv/backup";
    keep = 1;
  };
  vms = { };
}
