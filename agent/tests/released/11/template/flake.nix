{
  description = "Three NixOS hosts that run microVMs as one cluster";

  inputs = {
    nixpkgs.url = "github:NixOS/nixpkgs/nixos-unstable";
    # The flake reference that you passed to `nix flake init -t`.
    blixard.url = "@BLIXARD_FLAKE@";
    blixard.inputs.nixpkgs.follows = "nixpkgs";
  };

  outputs =
    {
      self,
      nixpkgs,
      blixard,
      ...
    }@inputs:
    {
      nixosConfigurations = import ./cluster.nix { inherit inputs; };
      apps = builtins.mapAttrs (_: apps: { inherit (apps) deploy survey; }) blixard.apps;
      # The systems of all hosts, as result/NAME. `nix run .#deploy` builds the same systems with less memory.
      packages.x86_64-linux.hosts = nixpkgs.legacyPackages.x86_64-linux.linkFarm "hosts" (
        nixpkgs.lib.mapAttrs (_: host: host.config.system.build.toplevel) self.nixosConfigurations
      );
      checks.x86_64-linux.fit = import ./fit.nix {
        inherit blixard;
        pkgs = nixpkgs.legacyPackages.x86_64-linux;
        hosts = self.nixosConfigurations;
      };
    };
}
