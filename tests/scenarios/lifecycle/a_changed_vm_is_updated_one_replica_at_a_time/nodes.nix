# One replica per host, each with a readiness check.
{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
    gamma = { };
  };
  vms.web = {
    replicas = 3;
    ready = "http://192.168.1.100/";
  };
}
