{
  description = "Declare microVMs in your flake; a cluster of NixOS hosts runs them, with failover";

  inputs = {
    nixpkgs.url = "github:NixOS/nixpkgs/nixos-unstable";
    microvm.url = "github:microvm-nix/microvm.nix";
    microvm.inputs.nixpkgs.follows = "nixpkgs";
  };

  outputs =
    {
      self,
      nixpkgs,
      microvm,
    }:
    let
      inherit (nixpkgs) lib;
      eachSystem =
        f:
        lib.genAttrs [
          "x86_64-linux"
          "aarch64-linux"
        ] (system: f nixpkgs.legacyPackages.${system});
      packageFor = pkgs: self.packages.${pkgs.stdenv.hostPlatform.system}.blixard;
      testsFor =
        pkgs:
        import ./tests/lib {
          inherit nixpkgs pkgs;
          blixard = self;
          microvm = microvm.outPath;
        };
    in
    {
      packages = eachSystem (pkgs: {
        default = packageFor pkgs;
        blixard = pkgs.callPackage ./package.nix { };
        docs = pkgs.runCommand "blixard-docs" { nativeBuildInputs = [ pkgs.mdbook ]; } ''
          mdbook build --dest-dir $out ${./docs}
        '';
      });

      overlays.default = final: _prev: { blixard = final.callPackage ./package.nix { }; };

      nixosModules = {
        default = self.nixosModules.blixard;
        blixard = import ./modules/lib/with.nix {
          flake = self;
          microvm = microvm.outPath;
          package = packageFor;
        };
        # For the config of a VM.
        guest = ./modules/guest/guest.nix;
        # For a microVM that runs as a task.
        job = ./modules/guest/job.nix;
      };

      # { pkgs, modules, specialArgs ? { } } → the manifest of the VMs that the modules declare, evaluated once for all hosts.
      lib.mkManifest =
        {
          pkgs,
          modules,
          specialArgs ? { },
        }:
        import ./modules/lib/mk-manifest.nix
          {
            inherit lib;
            microvm = microvm.outPath;
          }
          {
            inherit pkgs modules specialArgs;
            package = packageFor pkgs;
          };

      # { pkgs, hosts } → a check that fails if two NixOS configurations declare different manifests.
      lib.oneManifest =
        { pkgs, hosts }: pkgs.callPackage ./modules/lib/one-manifest.nix { inherit hosts; };

      # { pkgs, hosts, capacities } → a check that fails unless the VMs survive the loss of any one of these hosts.
      lib.mkFitCheck =
        {
          pkgs,
          hosts,
          capacities,
        }:
        pkgs.callPackage ./modules/lib/fit-check.nix {
          inherit hosts capacities;
          package = packageFor pkgs;
        };

      # Files for services.prometheus.ruleFiles and for a Grafana dashboard provider.
      lib.alerts = ./modules/monitoring/alerts.yml;
      lib.dashboard = ./modules/monitoring/dashboard.json;

      templates.default = {
        path = ./hosts;
        description = "Three NixOS hosts that run microVMs as one cluster";
        welcomeText = ''
          ## Three hosts that run microVMs

          1. In `flake.nix`, set `blixard.url` to the flake reference that you passed to `-t`.
          2. Fill in `site.nix`: your SSH key, and the address of each host.
          3. `nix run .#survey`
          4. `nix run .#deploy`

          Full instructions: `docs/tutorials/getting-started.md` in Blixard's repository.
        '';
      };

      checks = eachSystem (pkgs: (testsFor pkgs).checks);

      # `nix flake check` and `nix flake show` skip this output, which would take over 40 GB to evaluate in one process.
      # Other commands search it, as in `nix build .#tests.NAME`.
      legacyPackages = eachSystem (pkgs: {
        inherit (testsFor pkgs) tests nixosConfigurations;
      });

      formatter = eachSystem (
        pkgs:
        pkgs.writeShellApplication {
          name = "format";
          runtimeInputs = [
            (packageFor pkgs).toolchain.cargo
            pkgs.findutils
            pkgs.git
            pkgs.gnused
            pkgs.nixfmt
            (packageFor pkgs).toolchain.rustfmt
          ];
          text = ''
            if [ $# = 0 ]; then set -- .; fi
            files=$(git ls-files --cached --others --exclude-standard --error-unmatch -- "$@")
            sed -n '/[.]nix$/p' <<< "$files" | xargs --delimiter '\n' --no-run-if-empty nixfmt
            if [ -n "$(sed -n '/[.]rs$/p' <<< "$files")" ]; then cargo fmt --all; fi
          '';
        }
      );

      devShells = eachSystem (pkgs: {
        default = pkgs.mkShell {
          inputsFrom = [ (packageFor pkgs) ];
          packages = [
            (packageFor pkgs).toolchain.clippy
            pkgs.deadnix
            pkgs.nixfmt
            pkgs.rust-analyzer
            (packageFor pkgs).toolchain.rustfmt
          ];
        };
      });

      apps = {
        # A Mac deploys with a remote builder for the hosts' system.
        aarch64-darwin = import ./apps { pkgs = nixpkgs.legacyPackages.aarch64-darwin; };
      }
      // eachSystem (
        pkgs:
        import ./apps { inherit pkgs; }
        // {
          demo = {
            type = "app";
            program = lib.getExe (testsFor pkgs).demo;
            meta.description = "Failover demo: three virtual hosts run two replicas of a microVM, and one host loses power";
          };
        }
      );
    };
}
