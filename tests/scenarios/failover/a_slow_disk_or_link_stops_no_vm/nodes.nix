{ cluster }:
let
  server.services.blixard.metrics.enable = true;
in
cluster {
  hosts = {
    alpha = server;
    beta = server;
    gamma = server;
    delta.services.blixard.settings.node.role = "worker";
  };
  servers = [
    "alpha"
    "beta"
    "gamma"
  ];
  vms = { };
}
