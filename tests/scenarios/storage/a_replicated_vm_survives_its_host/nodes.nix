# Two hosts with data, and a third server that runs no VMs.
{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
    gamma.services.blixard.settings.resources.reserve.cpus = 2;
  };
  settings.lease = "fast";
  vms.ledger = {
    diskMiB = 256;
    memoryMiB = 128;
    # A rolling reboot then waits only for the copy.
    minHealthySeconds = 0;
    volumes.replicas = 2;
  };
}
