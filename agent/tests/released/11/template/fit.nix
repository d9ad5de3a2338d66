# Makes `nix flake check` fail unless the VMs survive the loss of any one host.
{
  pkgs,
  blixard,
  hosts,
  file ? name: ./. + "/${name}",
}:
blixard.lib.mkFitCheck {
  inherit pkgs hosts;
  capacities = builtins.mapAttrs (
    name: _: (pkgs.lib.importJSON (file "facts-${name}.json")).capacity
  ) hosts;
}
