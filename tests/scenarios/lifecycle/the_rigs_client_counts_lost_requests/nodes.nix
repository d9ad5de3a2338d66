{ cluster }:
cluster {
  hosts.alpha = { };
  vms.web.replicas = 2;
}
