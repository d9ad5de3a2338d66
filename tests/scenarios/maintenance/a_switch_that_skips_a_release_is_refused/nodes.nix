{ cluster }:
cluster {
  hosts.alpha = { };
  vms.db.failover = "manual";
}
