{ cluster }:
let
  host.services.blixard = {
    openFirewall = true;
    tunnel.enable = true;
    settings.resources.cpus = 8;
    providerAddresses."203.0.113.10" = {
      program = "/opt/route";
      credentials.login = "/etc/robot-login";
      timeoutSeconds = 180;
    };
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
}
