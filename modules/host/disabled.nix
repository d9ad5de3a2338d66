# When Blixard is disabled, removes the GC roots of the runners that this host last used.
{ config, lib, ... }:
{
  config = lib.mkIf (!config.services.blixard.enable) {
    systemd.tmpfiles.settings."10-blixard" = {
      "/nix/var/nix/gcroots/blixard".R = { };
      "/nix/var/nix/gcroots/blixard-amended".R = { };
    };
  };
}
