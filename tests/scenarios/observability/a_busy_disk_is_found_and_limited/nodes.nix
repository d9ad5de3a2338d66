{ cluster }:
cluster {
  hosts = {
    alpha.services.blixard.metrics.enable = true;
    beta = { };
  };
}
