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
  # Each volume has a copy on a second host, so that its VM can fail over.
  services.blixard.volumes.replicas = 2;
}
