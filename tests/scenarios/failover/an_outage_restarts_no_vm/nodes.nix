# delta is a worker. gamma runs no VMs, and would kill them at once.
{ cluster }:
cluster {
  hosts = {
    alpha.services.blixard.metrics.enable = true;
    beta.services.blixard.settings.resources.cpus = 3;
    gamma.services.blixard.settings = {
      resources.reserve.cpus = 2;
      fence.max_suspend_seconds = 0;
    };
    delta.services.blixard.settings.node.role = "worker";
  };
  servers = [
    "alpha"
    "beta"
    "gamma"
  ];
  settings.lease = "fast";
  vms = {
    ledger = {
      diskMiB = 256;
      memoryMiB = 128;
      volumes.replicas = 2;
    };
    web = {
      replicas = 3;
      live = "tcp://:80";
      minHealthySeconds = 0;
    };
  };
}
