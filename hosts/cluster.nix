# Builds a NixOS configuration for each host in site.nix. All hosts share one manifest, which is evaluated once.
{
  inputs,
  # Maps the name of one of your files to its path.
  file ? name: ./. + "/${name}",
}:
let
  inherit (inputs) blixard;
  inherit (inputs.nixpkgs) lib;
  site = import (file "site.nix");
  specialArgs = { inherit blixard inputs site; };
  nameIfEmpty = path: value: if value == "" then lib.concatStringsSep "." path else null;
  empty = lib.collect lib.isString (lib.mapAttrsRecursive nameIfEmpty site);
  isWitness = name: site.hosts.${name}.witness or false;
  firstVmHost = lib.findFirst (
    name: !isWitness name
  ) (throw "site.nix needs a host that is not a witness.") (lib.attrNames site.hosts);

  surveyed =
    name: toModule:
    if lib.pathExists (file name) then
      toModule (file name)
    else
      {
        assertions = lib.singleton {
          assertion = false;
          message = "${name} is missing or not tracked by Git. Run `nix run .#survey`, or `git add ${name}`.";
        };
      };
  host =
    name: own:
    lib.nixosSystem {
      inherit specialArgs;
      # The hardware file overrides this.
      system = "x86_64-linux";
      modules = own.modules or [ ] ++ [
        blixard.nixosModules.default
        (import ./agent.nix { inherit site; })
        ./generations.nix
        ./login.nix
        { imports = lib.optional (isWitness name) ./witness.nix; }
        (file "host.nix")
        (surveyed "hardware-${name}.nix" lib.id)
        (surveyed "facts-${name}.json" (
          path:
          import ./machine.nix {
            inherit name;
            facts = lib.importJSON path;
          }
        ))
        {
          networking.hostName = name;
          services.blixard.manifestFile = manifest;
          # The cluster records this for the VMs that a `nixos-rebuild switch` changes.
          system.configurationRevision = lib.mkDefault (inputs.self.rev or inputs.self.dirtyRev or null);
        }
      ];
    };
  hosts = lib.mapAttrs host site.hosts;
  passInputs = { config, ... }: {
    config.specialArgs = lib.mkIf (config.config != null) { inputs = lib.mkDefault inputs; };
  };
  manifest = blixard.lib.mkManifest {
    inherit specialArgs;
    # Guests use this host's packages, with its overlays.
    inherit (hosts.${firstVmHost}) pkgs;
    modules = [
      (file "vms.nix")
      {
        options.services.blixard.vms = lib.mkOption {
          type = lib.types.nullOr (lib.types.attrsOf (lib.types.submodule passInputs));
        };
        config.services.blixard.vms = { };
      }
    ]
    ++ lib.filter lib.pathExists [
      (file "defaults.nix")
      (file "web.nix")
    ];
  };
in
lib.throwIf (
  empty != [ ]
) "Fill in these empty values in site.nix: ${lib.concatStringsSep ", " empty}" hosts
