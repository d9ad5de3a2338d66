# The NixOS tests: `tests` has one for each scenario that runs on NixOS, and `demo` is a program.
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
  # The scenarios that also run in NixOS VMs. All scenarios run on the rig, with the same units.
  names = lib.importJSON ./on-nixos.json;
  scenarios = import ./scenarios.nix { inherit lib; };
  describe = name: cluster: import (scenarios.${name} + "/nodes.nix") { inherit cluster; };

  manifestOf =
    {
      networks ? { },
      vms ? { },
      settings ? { },
      ...
    }:
    mkManifest {
      modules = lib.singleton {
        services.blixard = {
          inherit networks;
          vms = import ./declare.nix { inherit lib; } vms;
          cluster = settings;
        };
      };
    };

  # A test that runs `script` on the hosts of a scenario.
  test =
    {
      name,
      scenario,
      script,
    }:
    let
      # One for all hosts, because guests are slow to evaluate.
      manifestFile = describe scenario manifestOf;
    in
    pkgs.testers.runNixOSTest {
      inherit name;
      testScript = readFile ../prelude.py + readFile script;
      # An emulated guest can take five minutes to boot, and a scenario boots up to six, one after the other.
      globalTimeout = 2 * 60 * 60;
      # Scenarios have no type annotations. check_scenarios.py checks their names.
      skipTypeCheck = true;
      nodes = describe scenario (
        import ./cluster.nix {
          inherit lib;
          carry = _: { inherit manifestFile; };
        }
      );
      defaults.imports = [
        module
        ./host.nix
      ];
    };

  demo = test {
    name = "blixard-demo";
    scenario = "the_leaders_host_powers_off";
    script = ./demo.py;
  };
in
{
  tests = lib.genAttrs names (
    name:
    test {
      inherit name;
      scenario = name;
      script = scenarios.${name} + "/scenario.py";
    }
  );

  demo = pkgs.writeShellApplication {
    name = "blixard-demo";
    runtimeInputs = [
      demo.driver
      pkgs.coreutils
    ];
    text = readFile ./demo.sh;
  };
}
