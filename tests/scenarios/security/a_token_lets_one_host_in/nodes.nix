# alpha and delta are separate clusters. beta and gamma have no cluster secret, and get a token during the scenario.
{ cluster }:
let
  joins.services.blixard = {
    clusterSecretFile = null;
    settings.cluster.token_file = "/etc/blixard/token";
  };
in
cluster {
  hosts = {
    alpha = { };
    beta = joins;
    delta.services.blixard.settings.cluster.servers = [ "delta@192.168.1.3:7420" ];
    gamma = joins;
  };
  servers = [ "alpha" ];
}
