# alpha and the worker beta form one cluster, and delta forms another.
{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta.services.blixard.settings.node.role = "worker";
    delta.services.blixard.settings.cluster.servers = [ "delta@192.168.1.3:7420" ];
  };
  servers = [ "alpha" ];
}
