# The shortest lease that this rig can keep, and a limit that outages reach. gamma has no room for volumes.
{ cluster }:
let
  host.services.blixard.settings.fence.max_suspend_seconds = 5;
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = {
      imports = [ host ];
      services.blixard.settings.resources.disk_mib = 1;
    };
  };
  settings.lease = {
    leaseMs = 2000;
    renewMs = 400;
    killMs = 2000;
    waitMs = 4100;
  };
  vms = {
    ledger = {
      diskMiB = 256;
      memoryMiB = 128;
      volumes.replicas = 2;
    };
    web = { };
  };
}
