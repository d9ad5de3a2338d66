# `web` fits only on gamma, and `huge` on no host: each host reserves 512 MiB of memory.
{ cluster }:
let
  small.services.blixard.settings.resources.memory_mib = 640;
in
cluster {
  hosts = {
    alpha = small;
    beta = small;
    gamma = { };
  };
  vms = {
    huge.memoryMiB = 8192;
    web = { };
  };
}
