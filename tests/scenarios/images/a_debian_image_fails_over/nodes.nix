{ cluster }:
let
  host.services.blixard.backups.directory = "/srv/backup";
in
cluster {
  hosts = {
    alpha = {
      imports = [ host ];
      services.blixard.web.enable = true;
    };
    beta = host;
    gamma = host;
  };
}
