# Records what this system has assumed about each VM, so that `deploy --vm` can tell whether a change needs a new system.
{ config, lib, ... }:
let
  cfg = config.services.blixard;
  outline = { inherit (cfg.manifestFile) modulesHash summaries; };
in
{
  config = lib.mkIf (cfg.enable && cfg.vms == null && cfg.manifestFile ? summaries) {
    # A summary may name store paths that only another host needs.
    environment.etc."blixard/summaries.json".text = builtins.unsafeDiscardStringContext (
      builtins.toJSON outline
    );
  };
}
