# gamma runs no VMs and never fails.
{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
    gamma.services.blixard.settings.resources.reserve.cpus = 2;
  };
  settings.lease = "fast";
  vms.mail = {
    memoryMiB = 128;
    diskMiB = 32;
    volumes.replicas = 2;
  };
}
