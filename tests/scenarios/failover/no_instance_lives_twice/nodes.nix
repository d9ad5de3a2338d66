# Enough hosts that losing two at once does not pause failover.
{ cluster }:
let
  worker.services.blixard.settings.node.role = "worker";
in
cluster {
  hosts = {
    alpha = { };
    beta = { };
    delta = worker;
    epsilon = worker;
    gamma = { };
    zeta = worker;
  };
  servers = [
    "alpha"
    "beta"
    "gamma"
  ];
  settings.lease = "fast";
  vms = {
    db.failover = "manual";
    web = {
      replicas = 6;
      # A host that reboots with several replicas would otherwise drain for longer than the rig waits.
      minHealthySeconds = 0;
    };
  };
}
