# delta is a worker, and has only the runners of the VMs that are pinned to it.
{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
    gamma = { };
    delta.services.blixard = {
      runners = "pinned";
      settings.node.role = "worker";
    };
  };
  servers = [
    "alpha"
    "beta"
    "gamma"
  ];
  settings.lease = "fast";
  vms = { };
}
