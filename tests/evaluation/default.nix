# The flake's tests that pass or fail during evaluation, so that they need no build. tests/all evaluates them if NIX_PATH has
# nixpkgs and microvm.nix.
{
  pkgs,
  # microvm.nix's source
  microvm,
}:
let
  arguments = {
    inherit microvm pkgs;
    inherit (pkgs) lib runCommand;
  };
in
builtins.mapAttrs (_: check: pkgs.callPackage check { inherit microvm; }) {
  erased-roots = ./erased-roots.nix;
  firewall-reload = ./firewall-reload.nix;
  guest-module = ./guest-module.nix;
  ordinary-hosts = ./ordinary-hosts.nix;
  private-networks = ./private-networks.nix;
  vm-firewalls = ./vm-firewalls.nix;
  services = ./services.nix;
  shutdown-order = ./shutdown-order.nix;
  small-sites = ./small-sites.nix;
  refusals = ./refusals.nix;
}
// import ./common-services.nix arguments
// import ./examples.nix arguments
// import ./guests.nix arguments
// import ./released-runners.nix arguments
// import ./released-template.nix arguments
// {
  networks = pkgs.callPackage ./networks.nix { };
  placement = pkgs.callPackage ./placement.nix { };
  toolchain = pkgs.callPackage ./toolchain.nix { };
}
