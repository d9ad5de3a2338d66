# The NixOS tests: `checks` has one for each scenario that runs on NixOS; `demo` is a program.
{
  lib,
  pkgs,
  # services.blixard, with its package
  module,
  # { modules } → a manifest
  mkManifest,
}:
let
  inherit (builtins) readFile;
  # The scenarios that also run in NixOS VMs. All scenarios run on the rig, with the same units. Evaluating a host takes
  # a third of a gigabyte, so these scenarios use few distinct hosts. None uses rig-only features.
  claims = lib.importJSON ./on-nixos.json;
  scenarios = import ./scenarios.nix { inherit lib; };
  describe = claim: cluster: import (scenarios.${claim} + "/nodes.nix") { inherit cluster; };

  # Guests are slow to evaluate, so scenarios with the same VMs share a manifest.
  key =
    {
      networks ? { },
      vms ? { },
      settings ? { },
      ...
    }:
    builtins.toJSON { inherit networks vms settings; };
  manifests = lib.genAttrs (lib.unique (map (claim: describe claim key) claims)) (
    declared:
    let
      inherit (builtins.fromJSON declared) networks vms settings;
    in
    mkManifest {
      modules = [
        {
          services.blixard.vms = import ./declare.nix { inherit lib; } vms;
          services.blixard.cluster = settings;
          services.blixard.networks = networks;
        }
      ];
    }
  );

  test =
    name: claim: testScript:
    pkgs.testers.runNixOSTest {
      inherit name testScript;
      # `tests/all` checks all scenarios at once.
      skipLint = true;
      skipTypeCheck = true;
      nodes = describe claim (
        import ./cluster.nix {
          inherit lib;
          carry = declared: { manifestFile = manifests.${key declared}; };
        }
      );
      defaults.imports = [
        module
        ./host.nix
      ];
    };
  # Hosts take much memory to evaluate, so scenarios with the same hosts share a driver.
  drivers = lib.mapAttrs (_: sharing: (test "blixard" (lib.head sharing) "").driver) (
    lib.groupBy hostsOf claims
  );
  hostsOf = claim: builtins.hashFile "sha256" (scenarios.${claim} + "/nodes.nix");
  run =
    claim:
    pkgs.runCommand "vm-test-run-${claim}"
      {
        requiredSystemFeatures = [
          "kvm"
          "nixos-test"
        ];
        script = pkgs.writeText "${claim}.py" (
          readFile ../prelude.py + readFile (scenarios.${claim} + "/scenario.py")
        );
      }
      ''
        mkdir $out
        LOGFILE=/dev/null ${drivers.${hostsOf claim}}/bin/nixos-test-driver -o $out --test-script $script
      '';
in
{
  checks = lib.genAttrs claims run;

  demo =
    let
      demo = test "blixard-demo" "the_leaders_host_powers_off" (
        readFile ../prelude.py + readFile ./demo.py
      );
    in
    pkgs.writeShellApplication {
      name = "blixard-demo";
      text = ''
        case "''${1-}" in
          "") exec ${demo.driver}/bin/nixos-test-driver ;;
          --keep)
            echo "At the prompt: test_script() runs the demo, alpha.execute('blixard status') asks a host, Ctrl-D ends it all."
            exec ${demo.driverInteractive}/bin/nixos-test-driver
            ;;
          *)
            echo "usage: nix run .#demo [-- --keep]" >&2
            exit 2
            ;;
        esac
      '';
    };
}
