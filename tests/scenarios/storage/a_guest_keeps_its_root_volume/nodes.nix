{ cluster }:
let
  host =
    { lib, ... }:
    {
      # For the rig. NixOS hosts have more.
      services.blixard.settings.resources.disk_mib = lib.mkOverride 900 8192;
    };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
  # On NixOS, the guest has no line about storage, and the module derives these sizes.
  vms.db = {
    diskMiB = 4096;
    memoryMiB = 384;
    ready = "exec:blixard-ready";
    volumes.replicas = 2;
  };
}
