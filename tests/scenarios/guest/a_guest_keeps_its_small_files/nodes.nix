{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
  };
  vms.db = { };
}
