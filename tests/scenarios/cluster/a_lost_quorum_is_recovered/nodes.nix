# Manual failover: the VMs keep running without their agents, and stay on their hosts.
{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
    gamma = { };
  };
  vms.web = {
    failover = "manual";
    replicas = 3;
  };
}
