# The runner of `archive` brings QEMU 10 to the hosts.
{ cluster }:
let
  host.services.blixard.settings.resources.memory_mib = 4096;
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
  vms.archive = { };
}
