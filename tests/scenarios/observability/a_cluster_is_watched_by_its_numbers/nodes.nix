{ cluster }:
let
  host.services.blixard = {
    metrics.enable = true;
    traces.endpoint = "http://192.168.1.254:4317";
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
  vms.web = { };
}
