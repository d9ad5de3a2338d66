# alpha is the only server, and also serves the repository.
{ cluster }:
let
  host.services.blixard.backups = {
    keep = 1;
    restic = {
      repository = "rest:http://192.168.1.1:8000/blixard";
      passwordFile = "/etc/blixard/cluster-secret";
      initialize = true;
    };
  };
in
cluster {
  hosts = {
    alpha = {
      imports = [ host ];
      services.blixard.web.enable = true;
    };
    beta = host;
  };
  settings.lease = "fast";
}
