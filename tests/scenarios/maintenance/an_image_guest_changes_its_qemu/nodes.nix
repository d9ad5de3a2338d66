# The runner of `archive` brings QEMU 10 to the hosts.
{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
  };
  vms.archive = { };
}
