{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
    gamma = { };
    delta.services.blixard.settings.node.role = "worker";
  };
  servers = [
    "alpha"
    "beta"
    "gamma"
  ];
  vms = {
    db = {
      failover = "manual";
      minHealthySeconds = 0;
    };
    shop = {
      diskMiB = 32;
      memoryMiB = 128;
      volumes.replicas = 2;
      priority = 400;
    };
    web.after = [ "db" ];
  };
}
