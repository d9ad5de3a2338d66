# Selects the runners in this host's system closure. The agent fetches other runners from other hosts, and verifies them
# against a list of hashes in this host's system.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib)
    literalMD
    mkIf
    mkOption
    optionals
    types
    ;
  cfg = config.services.blixard;
  keepsAll = cfg.runners == "all" || cfg.manifestFile == null;
  of = cfg.rendered.runners;

  # An identical copy, so that all hosts declare the same manifest, but without references: Nix would otherwise add
  # every runner to the closure.
  detached =
    pkgs.runCommand "blixard-manifest"
      {
        __structuredAttrs = true;
        unsafeDiscardReferences.out = true;
      }
      ''
        mkdir "$out"
        cp ${cfg.manifestFile} "$out/manifest.json"
        cp ${pkgs.closureInfo { rootPaths = [ cfg.manifestFile ]; }}/registration "$out/store-paths"
      '';
in
{
  options.services.blixard = {
    runners = mkOption {
      type = types.enum [
        "all"
        "startable"
        "pinned"
      ];
      default = "all";
      description = ''
        Which runners are part of this host's system closure, and therefore on its disk. "all" includes every runner,
        "startable" omits those of VMs pinned to other hosts, and "pinned" includes only those of VMs pinned to this
        host. A VM whose runner is omitted can still run here: the agent first copies the runner from another host or,
        failing that, from a substituter. Keep each runner on at least two hosts, so that failover works while no
        substituter is reachable. Building the system still requires all runners, so build it elsewhere if this host
        lacks the disk space. The build requires Nix 2.18 or later.
      '';
    };

    rendered.manifestFile = mkOption {
      type = types.nullOr types.path;
      internal = true;
      readOnly = true;
      default = if keepsAll then cfg.manifestFile else "${detached}/manifest.json";
      defaultText = literalMD "{option}`services.blixard.manifestFile`, without runners that this host leaves out";
      description = "The manifest as installed in this host's system.";
    };
  };

  config = mkIf (cfg.enable && cfg.runners != "all") {
    assertions = [
      {
        assertion = cfg.vms != null || cfg.manifestFile ? runners;
        message = ''
          services.blixard on ${config.networking.hostName}: the VMs and their pinning are unknown, so runners cannot be "${cfg.runners}".
          Set manifestFile to the result of lib.mkManifest, or runners to "all".
        '';
      }
    ];
    environment.etc."blixard/store-paths" = mkIf (!keepsAll) { source = "${detached}/store-paths"; };
    services.blixard.settings.manifest = mkIf (!keepsAll) { store_paths = "/etc/blixard/store-paths"; };
    system.extraDependencies =
      of.${cfg.settings.node.name} or [ ] ++ optionals (cfg.runners == "startable") (of."" or [ ]);
  };
}
