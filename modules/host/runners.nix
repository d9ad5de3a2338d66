# The runners that are in this host's system. The agent takes others from other hosts, and checks them by a list of their
# hashes, which this host's own system has.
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

  # The same text, so that all hosts carry one manifest. Nix would take each path in it for one that the system needs.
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
        VMs whose runners are part of this host's system, and so on its disk: "all"; "startable" leaves out those that are
        pinned to other hosts; "pinned" has only those that are pinned to this one. A VM whose runner isn't here can run here
        all the same: the agent first copies the runner from another host, or else from a substituter. Let two hosts or more
        have each runner, so that VMs can leave a lost host while no substituter answers. The build of the system still needs
        all runners, so build it elsewhere where this host has no room for them. The Nix that builds it has to be 2.18 or newer.
      '';
    };

    rendered.manifestFile = mkOption {
      type = types.nullOr types.path;
      internal = true;
      readOnly = true;
      default = if keepsAll then cfg.manifestFile else "${detached}/manifest.json";
      defaultText = literalMD "{option}`services.blixard.manifestFile`, without runners that this host leaves out";
      description = "The manifest as this host's system has it.";
    };
  };

  config = mkIf (cfg.enable && cfg.runners != "all") {
    assertions = [
      {
        assertion = cfg.vms != null || cfg.manifestFile ? runners;
        message = ''
          services.blixard on ${config.networking.hostName}: it isn't known which VMs there are, and which are pinned, so runners can't be "${cfg.runners}".
          Set manifestFile to what lib.mkManifest returns, or runners to "all".
        '';
      }
    ];
    environment.etc."blixard/store-paths" = mkIf (!keepsAll) { source = "${detached}/store-paths"; };
    services.blixard.settings.manifest = mkIf (!keepsAll) { store_paths = "/etc/blixard/store-paths"; };
    system.extraDependencies =
      of.${cfg.settings.node.name} or [ ] ++ optionals (cfg.runners == "startable") (of."" or [ ]);
  };
}
