{ cluster }:
cluster {
  hosts = {
    alpha.services.blixard.web.enable = true;
    beta = { };
  };
}
