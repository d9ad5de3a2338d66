{ cluster }:
let
  host.services.blixard = {
    openFirewall = true;
    networks.backend.private = {
      subnet = "10.80.0.0/24";
      hostPorts.tcp = [ 443 ];
    };
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
  settings.lease = "fast";
  vms.web = {
    host = "alpha";
    ready = "http://:80/";
  };
  vms.orders = {
    memoryMiB = 128;
    diskMiB = 32;
    volumes.replicas = 2;
    ready = "tcp://:80";
    placement.antiAffinity = [ "web" ];
  };
}
