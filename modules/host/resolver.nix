# Lets a host resolve the names of private networks with systemd-resolved, without displacing its own DNS server.
{
  config,
  lib,
  options,
  ...
}:
let
  cfg = config.services.blixard;
  inherit (config) networking virtualisation;

  # Weaker than mkDefault, so that it shows whether anything else wants systemd-resolved. Its settings are then not ours.
  priority = 1400;
  isOnlyForBlixard = options.services.resolved.enable.highestPrio == priority;

  # The ports of containers bypass the firewall.
  mayServeDns =
    import ../lib/may-be-open.nix { inherit lib; } networking.firewall 53
    || virtualisation.docker.enable
    || virtualisation.podman.enable
    || lib.any (server: lib.hasPrefix "127." server || server == "::1") networking.nameservers;

  usesDhcpcd =
    networking.dhcpcd.enable
    && (
      networking.useDHCP
      || lib.any (interface: interface.useDHCP == true) (lib.attrValues networking.interfaces)
    );
in
{
  config = lib.optionalAttrs (options ? boot) (
    lib.mkIf (cfg.enable && cfg.tunnel.enable) {
      services.resolved = {
        # It would bypass a local resolver.
        enable = lib.mkIf (!networking.resolvconf.useLocalResolver) (lib.mkOverride priority true);
      }
      # The stub listener takes port 53 first at boot. Without it, programs reach systemd-resolved through NSS.
      // lib.mapAttrs (_: lib.mkIf (isOnlyForBlixard && mayServeDns)) (
        if options.services.resolved ? settings then
          { settings.Resolve.DNSStubListener = lib.mkDefault false; }
        else
          { extraConfig = "DNSStubListener=no"; }
      );

      # dhcpcd reaches it only through polkit.
      security.polkit.enable = lib.mkIf (config.services.resolved.enable && usesDhcpcd) (
        lib.mkDefault true
      );

      # NixOS sets the same value, so reading the user's would be an infinite recursion. This puts the cause in the conflict's message.
      networking.networkmanager.dns = lib.mkIf isOnlyForBlixard (
        lib.mkDefinition {
          file = "services.blixard, which enables systemd-resolved for private networks; to keep your value, set services.resolved.enable = false";
          value = lib.mkBefore "systemd-resolved";
        }
      );
    }
  );
}
