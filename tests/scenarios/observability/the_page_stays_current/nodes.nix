# A host that serves the web UI and runs no VMs, and two hosts with data.
{ cluster }:
cluster {
  hosts = {
    alpha.services.blixard = {
      web.enable = true;
      settings.resources.reserve.cpus = 2;
    };
    beta = { };
    gamma = { };
  };
  settings.lease = "fast";
  vms.shop = {
    diskMiB = 32;
    memoryMiB = 128;
    volumes.replicas = 2;
  };
}
