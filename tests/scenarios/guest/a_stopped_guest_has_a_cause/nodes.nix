{ cluster }:
cluster {
  hosts.alpha.services.blixard.settings.resources.cpus = 16;
  vms.web.restart = "on-failure";
}
