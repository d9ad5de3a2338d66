{ cluster }:
cluster {
  hosts.alpha = { };
  vms = {
    db = { };
    web = { };
  };
}
