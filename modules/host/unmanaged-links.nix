# Keeps the host's network daemons off the links that Blixard creates.
#
# VMs' interfaces are listed by name. A pattern such as "vm-*" could match the host's own bridge, or the taps of microvm.nix.
{
  config,
  lib,
  options,
  ...
}:
let
  inherit (import ../lib/glob.nix { inherit lib; }) matches patternsOf;
  inherit (import ../lib/private-networks.nix { inherit lib; }) bridgeOf;
  cfg = config.services.blixard;

  ofNetworks = lib.optionals cfg.tunnel.enable [
    "blixard0"
    (bridgeOf "*")
    "bxv*"
  ];
  mayBeHere = link: link.host == null || link.host == cfg.settings.node.name;
  ofVms =
    type:
    lib.catAttrs "id" (lib.filter (link: link.type == type && mayBeHere link) cfg.rendered.interfaces);
  # dhcpcd and NetworkManager leave other programs' taps alone, and a switch restarts them whenever their list changes.
  links = ofNetworks ++ ofVms "macvtap";

  # A user configures a VM's interface with a network that names it.
  network = "05-blixard";
  userPatterns = lib.concatMap (other: lib.remove "*" (patternsOf other.matchConfig.Name or [ ])) (
    lib.attrValues (removeAttrs config.systemd.network.networks [ network ])
  );
  isConfigured =
    link: !lib.elem link ofNetworks && lib.any (pattern: matches pattern link) userPatterns;
  withTaps = lib.filter (link: !isConfigured link) (links ++ ofVms "tap");
in
{
  config = lib.optionalAttrs (options ? boot) (
    lib.mkIf cfg.enable {
      networking.dhcpcd.denyInterfaces = links;
      # Otherwise its restart removes the host's address, possibly for longer than a lease.
      networking.dhcpcd.persistent = lib.mkDefault true;
      networking.networkmanager.unmanaged = map (link: "interface-name:${link}") links;
      systemd.network.networks.${network} = {
        enable = withTaps != [ ];
        matchConfig.Name = withTaps;
        linkConfig.Unmanaged = true;
      };
    }
  );
}
