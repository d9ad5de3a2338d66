{ cluster }:
let
  host.services.blixard = {
    web.enable = true;
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
  vms.web = {
    replicas = 2;
    minHealthySeconds = 0;
  };
  vms.db = { };
}
