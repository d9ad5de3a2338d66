# delta has no cluster secret, so it cannot sign certificates, including its own.
{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
    delta.services.blixard = {
      clusterSecretFile = null;
      settings.cluster.token_file = "/etc/blixard/token";
    };
    gamma = { };
  };
  servers = [
    "alpha"
    "beta"
    "gamma"
  ];
  vms.web.replicas = 3;
}
