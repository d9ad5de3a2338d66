# Divides the evaluation into one part for each VM, so that each can have a process of its own.
#
# Only the definitions of `ownParts` read a VM's options. The manifest, the checks across VMs and the hosts read `parts`, which
# is plain data. While a VM's summary stays the same, a change of that VM therefore affects only its own entry.
{ config, lib, ... }:
let
  inherit (lib) mkOption types;
  cfg = config.services.blixard;

  listOf =
    type: description:
    mkOption {
      type = types.listOf type;
      default = [ ];
      inherit description;
    };
  part.options = {
    entry = mkOption {
      type = types.raw;
      description = "The VM's entry in the manifest.";
    };
    summary = mkOption {
      type = types.lazyAttrsOf types.raw;
      description = "All that hosts and other VMs depend on. apps/amendment.py names each attribute to the user.";
    };
    imageChecks = listOf types.raw "Derivations that build only if the VM's images are usable.";
    refusals = listOf types.str "Why the VM cannot work, regardless of other VMs.";
    warnings = listOf types.str "What the VM declares and the cluster cannot honour.";
  };
  internal =
    option:
    mkOption (
      option
      // {
        internal = true;
        visible = false;
      }
    );

  ofAll = attribute: lib.concatMap (part: part.${attribute}) (lib.attrValues cfg.parts);
in
{
  options.services.blixard = {
    ownParts = internal {
      type = types.lazyAttrsOf (types.submodule part);
      default = { };
      description = "The part of each VM, as this evaluation computes it.";
    };
    givenParts = internal {
      type = types.raw;
      default = { };
      description = "Parts that other processes have evaluated.";
    };
    parts = internal {
      type = types.raw;
      readOnly = true;
      default = lib.mapAttrs (name: own: cfg.givenParts.${name} or own) cfg.ownParts;
      description = "The part of each VM.";
    };
    summaries = internal {
      type = types.raw;
      readOnly = true;
      default = lib.mapAttrs (_: part: part.summary) cfg.parts;
      description = "The summary of each VM.";
    };
  };

  config = lib.mkIf (cfg.enable or true) {
    assertions = map (message: {
      assertion = false;
      inherit message;
    }) (ofAll "refusals");
    warnings = ofAll "warnings";
  };
}
