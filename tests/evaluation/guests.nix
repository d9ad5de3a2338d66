# Realistic guests: each is either honoured, or the build names the problem and its fix. Fails with the cases that differ.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  inherit (lib) hasInfix head;
  inherit (import ./guests/parts.nix) routedTap tap;
  topics = lib.remove "parts" (
    map (lib.removeSuffix ".nix") (lib.attrNames (builtins.readDir ./guests))
  );
  # Evaluating a guest takes up to 500 MB, which Nix does not release.
  casesPerCheck = 7;

  declaration = vm: {
    services.blixard = {
      networks.default.addresses = [ "10.0.0.100-10.0.0.199/24" ];
      vms.web = lib.mkMerge [
        vm
        (lib.optionalAttrs (!vm ? image) { config.system.stateVersion = "26.11"; })
      ];
    };
  };
  onHost =
    modules:
    import ../lib/alone.nix { inherit lib pkgs; } {
      imports = modules;
      networking.hostName = "alpha";
      services.blixard = {
        inherit microvm;
        enable = true;
        settings.cluster.servers = [ "alpha@10.0.0.1:7420" ];
      };
    };

  # A case has `vm`, the VM's options, and may have `host`, a module of its host. `refused` and `warned` are words of the only
  # message of that kind; without them there is none. `holds` is given the manifest's entry, the first replica, the guest,
  # the host's units and its whole configuration. A case with `isX86Only` is left out on other systems.
  check =
    name:
    {
      vm,
      host ? { },
      refused ? null,
      warned ? null,
      holds ? _: true,
    }:
    let
      evaluated = onHost [
        host
        (declaration vm)
      ];
      inherit (evaluated.services) blixard;
      refusals = map (each: each.message) (lib.filter (each: !each.assertion) evaluated.assertions);
      says =
        words: messages:
        if words == null then
          messages == [ ]
        else
          lib.length messages == 1 && hasInfix words (head messages);
      facts = {
        entry = blixard.rendered.manifest.vms.web;
        replica = import ../../modules/guest/replica.nix { inherit lib; } "web" blixard.vms.web 0;
        guest = blixard.vms.web.evaluated.config;
        units = evaluated.systemd.services;
        host = evaluated;
      };
    in
    if !says refused refusals then
      [ "${name}: refused with ${builtins.toJSON refusals}" ]
    else if refused != null then
      [ ]
    else if !says warned evaluated.warnings then
      [ "${name}: warned with ${builtins.toJSON evaluated.warnings}" ]
    else
      # Evaluates the runners too.
      lib.optional (!builtins.deepSeq facts.entry (holds facts)) "${name}: is not honoured";

  manifestFile = import ../../modules/lib/mk-manifest.nix { inherit lib microvm; } {
    inherit pkgs;
    package = pkgs.hello;
    specialArgs.inputs.mail.networking.hostName = "mx1";
    modules = [
      ({ inputs, ... }: declaration { config = inputs.mail; })
      { services.blixard.names = true; }
      (declaration {
        volumes.moveOnDrain = true;
        config.microvm.interfaces = [
          (
            tap "tap7"
            // {
              type = "bridge";
              bridge = "br-dmz";
            }
          )
        ];
      })
    ];
  };
  carrier = onHost [
    routedTap
    {
      services.blixard = {
        inherit manifestFile;
        scheduling.preemption = true;
      };
    }
  ];

  agree =
    hosts:
    (builtins.tryEval (
      pkgs.callPackage ../../modules/lib/one-manifest.nix {
        hosts = lib.mapAttrs (_: services: { config = { inherit services; }; }) hosts;
      }
    )).success;
  member = manifestFile: {
    blixard = {
      inherit manifestFile;
      enable = true;
    };
  };

  manifestFailures =
    lib.optional (!lib.any (hasInfix "mx1") manifestFile.warnings) "lib.mkManifest drops warnings"
    ++ lib.optional (
      !lib.any (hasInfix "names has no effect") manifestFile.warnings
    ) "lib.mkManifest ignores a host's option"
    ++ lib.optional (
      !lib.any (
        each: !each.assertion && hasInfix "preemption would be ignored" each.message
      ) carrier.assertions
    ) "a host ignores a cluster option"
    ++ lib.optional (
      !lib.any (each: !each.assertion && hasInfix "tap7-0" each.message) carrier.assertions
    ) "a host that uses lib.mkManifest's result misses a renamed tap"
    ++ lib.optional (
      carrier.services.blixard.rendered.sharedInstances != [ ]
    ) "lib.mkManifest drops the instances on shared storage"
    ++ lib.optional (
      carrier.services.blixard.rendered.vmsThatLoseFailover != [ "web" ]
    ) "lib.mkManifest hides a VM that loses its failover"
    ++ lib.optional (
      !lib.elem "br-dmz" carrier.services.blixard.firewall.bridges
    ) "lib.mkManifest hides bridges from the firewall"
    ++ lib.optional (agree {
      alpha = member "/a";
      beta = member "/b";
    }) "lib.oneManifest accepts two manifests"
    ++ lib.optional (
      !agree {
        alpha = member "/a";
        laptop = { };
        spare.blixard = {
          enable = false;
          manifestFile = "/b";
        };
      }
    ) "lib.oneManifest rejects a machine without Blixard";

  conclude =
    name: failures:
    lib.nameValuePair name (
      if failures == [ ] then runCommand name { } "touch $out" else throw (lib.concatLines failures)
    );
  checksOf =
    topic:
    let
      cases = lib.filterAttrs (_: case: pkgs.stdenv.hostPlatform.isx86_64 || !case.isX86Only or false) (
        import ./guests/${topic}.nix { inherit lib pkgs; }
      );
      results = lib.mapAttrsToList (name: case: check name (removeAttrs case [ "isX86Only" ])) cases;
      part =
        number:
        conclude "guests-${topic}-${toString (number + 1)}" (
          lib.concatLists (lib.sublist (number * casesPerCheck) casesPerCheck results)
        );
    in
    lib.genList part ((lib.length results + casesPerCheck - 1) / casesPerCheck);
in
lib.listToAttrs ([ (conclude "guests" manifestFailures) ] ++ lib.concatMap checksOf topics)
