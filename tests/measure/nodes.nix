# The hosts of `tests/rig --measure`: three servers, and two workers with capacity for hundreds of idle VMs.
{ cluster }:
let
  worker.services.blixard.settings = {
    node.role = "worker";
    resources = {
      cpus = 512;
      memory_mib = 65536;
      disk_mib = 16384;
    };
  };
in
cluster {
  hosts = {
    alpha.services.blixard.backups.restic = {
      repository = "/srv/restic";
      passwordFile = "/etc/blixard/cluster-secret";
      initialize = true;
      timerConfig = null;
    };
    beta = { };
    gamma = { };
    delta = worker;
    epsilon = worker;
  };
  servers = [
    "alpha"
    "beta"
    "gamma"
  ];
  settings.lease = "fast";
  vms.web = { };
}
