# Makes `nix flake check` fail unless the VMs survive the loss of any one host.
{
  pkgs,
  blixard,
  hosts,
  site ? import ./site.nix,
}:
blixard.lib.mkFitCheck {
  inherit pkgs hosts;
  capacities = builtins.mapAttrs (_: host: site.capacity // host.capacity or { }) site.hosts;
}
