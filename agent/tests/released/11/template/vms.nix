# Your VMs, and the options of the whole cluster, such as networks, scheduling and cpuModel. web.nix has an example.
{
  blixard,
  config,
  inputs,
  lib,
  pkgs,
  site,
  ...
}:
{
  # Once two hosts run VMs, each volume has a copy on a second host, so that its VM can fail over.
  services.blixard.volumes.replicas =
    if lib.count (host: !host.witness or false) (lib.attrValues site.hosts) > 1 then 2 else 1;
}
