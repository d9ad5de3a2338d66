{ cluster }:
let
  host.services.blixard.names = true;
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
  };
  vms.db = { };
}
