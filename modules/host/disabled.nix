# A host on which Blixard was switched off: nothing keeps the runners of its last VMs any more.
{ config, lib, ... }:
{
  config = lib.mkIf (!config.services.blixard.enable) {
    systemd.tmpfiles.settings."10-blixard"."/nix/var/nix/gcroots/blixard".R = { };
  };
}
