# Defines `ownParts` with a function of a VM's name and options; see cluster/parts.nix.
cfg: partOf: builtins.mapAttrs partOf (if cfg.vms == null then { } else cfg.vms)
