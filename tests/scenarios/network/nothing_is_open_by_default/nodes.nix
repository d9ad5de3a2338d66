{ cluster }:
cluster {
  hosts.alpha.services.blixard.networks.backend.private.subnet = "10.80.0.0/24";
  vms.web = { };
}
