{ cluster }:
let
  host.services.blixard = {
    openFirewall = true;
    networks.backend.private.subnet = "10.80.0.0/24";
    backups.directory = "/srv/backup";
    settings.resources.cpus = 8;
    # A copy takes seconds, so that faults interrupt it.
    settings.relay.bandwidth_mib = 6;
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
  settings.lease = "fast";
  vms.mail = {
    memoryMiB = 128;
    diskMiB = 32;
    volumes.replicas = 2;
  };
  vms.web = {
    replicas = 2;
    ready = "tcp://:80";
  };
}
