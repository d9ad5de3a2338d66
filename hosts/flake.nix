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
    }:
    {
      nixosConfigurations = import ./cluster.nix {
        inherit (nixpkgs) lib;
        inherit blixard;
      };
      checks.x86_64-linux.fit = import ./fit.nix {
        inherit blixard;
        pkgs = nixpkgs.legacyPackages.x86_64-linux;
        hosts = self.nixosConfigurations;
      };
    };
}
