# Builds a manifest independently of any host: evaluates `services.blixard.vms` once, for all hosts to share.
{
  lib,
  # microvm.nix's source
  microvm,
}:
{
  # The packages of the system that the VMs are for.
  pkgs,
  # The package that checks the manifest.
  package,
  # Modules that set services.blixard.vms.
  modules,
  # Extra arguments for these modules.
  specialArgs ? { },
}:
let
  # It is an option of each host, which has always been accepted here.
  namesWarning =
    { options, ... }:
    {
      warnings =
        lib.optional (import ./is-stated.nix { inherit lib; } options.services.blixard.names)
          "services.blixard.names has no effect in lib.mkManifest. Set it in the configuration of each host.";
    };
  evaluateWith =
    extra:
    lib.evalModules {
      inherit specialArgs;
      modules =
        modules
        ++ import ./manifest-modules.nix
        ++ [
          (pkgs.path + "/nixos/modules/misc/assertions.nix")
          ../host/package.nix
          namesWarning
          extra
          {
            _module.args = { inherit pkgs; };
            services.blixard = {
              inherit package;
              microvm = lib.mkDefault microvm;
            };
          }
        ];
    };

  # The options of a host that the modules set. The module system would only suggest a cluster option with a similar name.
  misplaced =
    let
      inherit (lib.types) lazyAttrsOf unspecified;
      lenient = evaluateWith { freeformType = lazyAttrsOf (lazyAttrsOf (lazyAttrsOf unspecified)); };
      host = lib.evalModules {
        modules = [
          ../default.nix
          {
            _module = {
              check = false;
              args = { inherit pkgs; };
            };
          }
        ];
      };
    in
    lib.filter (
      name: host.options.services.blixard ? ${name} && !lenient.options.services.blixard ? ${name}
    ) (lib.attrNames lenient.config.services.blixard);
  evaluate =
    givenParts:
    let
      inherit (evaluateWith { services.blixard = { inherit givenParts; }; }) config;
    in
    if (builtins.tryEval config).success || misplaced == [ ] then
      config
    else
      throw ''
        services.blixard.${lib.head misplaced} is an option of each host, and lib.mkManifest takes only those of the cluster.
        Set it in the hosts' configuration, which is host.nix in the template.
      '';

  refuse = messages: lib.throwIf (messages != [ ]) (lib.concatStringsSep "\n" messages);
  # Other modules may compute entries that the hosts' agents do not understand.
  modulesHash = builtins.unsafeDiscardStringContext (
    baseNameOf (
      builtins.path {
        path = ../.;
        name = "blixard-modules";
      }
    )
  );

  withParts =
    givenParts:
    let
      config = evaluate givenParts;
      failed = lib.filter (each: !each.assertion) config.assertions;
      checked = refuse (lib.catAttrs "message" failed) (
        lib.showWarnings config.warnings config.services.blixard
      );
    in
    # It is lazy, so that `divided` can be read without evaluating every guest.
    lib.lazyDerivation {
      derivation = checked.manifestFile;
      passthru = {
        inherit modulesHash;
        inherit (config) warnings;
        inherit (checked) summaries;
        content = checked.rendered.manifest;
        # Hosts need these attributes to grant host resources to their VMs and to omit runners.
        inherit (checked.rendered)
          bridgedVms
          claims
          firewalls
          interfaces
          needs
          privateNetworks
          renamedInterfaces
          replicatedVms
          runners
          services
          sharedInstances
          uses
          vmsThatLoseFailover
          ;
        # For apps/evaluation.nix.
        divided = {
          inherit withParts;
          inherit (config.services.blixard.rendered) clusterSettings;
          parts = lib.mapAttrs (_: part: refuse part.refusals part) config.services.blixard.parts;
          # Nix compares the functions in a list by their address, so this equals only that of the same call.
          identity = [ evaluate ];
        };
      };
    };
in
withParts { }
