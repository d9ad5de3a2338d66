# One replica per host. Each reports its own readiness.
{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
    gamma = { };
  };
  vms.web = {
    replicas = 3;
    notifies = true;
  };
}
