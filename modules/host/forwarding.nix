# IPv4 forwarding, which private networks and published ports need, and the host's settings that would break them or VMs' firewalls.
{
  config,
  lib,
  options,
  ...
}:
let
  inherit (lib) optional;
  inherit (config.networking) firewall hostName nftables;
  cfg = config.services.blixard;
  forwards = cfg.tunnel.enable || cfg.rendered.services != { };
  hasFirewalls = cfg.rendered.firewalls != { };
  users = if cfg.tunnel.enable then "private networks" else "published ports";

  disablesForwarding =
    lib.filter
      (
        key:
        lib.elem (config.boot.kernel.sysctl.${key} or null) [
          false
          0
          "0"
        ]
      )
      [
        "net.ipv4.conf.all.forwarding"
        "net.ipv4.conf.default.forwarding"
        "net.ipv4.ip_forward"
      ];
  refusals =
    optional ((forwards || hasFirewalls) && nftables.enable && nftables.flushRuleset) ''
      each reload of nftables would remove the rules of ${
        if hasFirewalls then "the VMs' firewalls and static addresses" else users
      } for a moment.
      Set networking.nftables.flushRuleset = false.
    ''
    ++ optional (forwards && firewall.enable && firewall.backend == "firewalld") ''
      firewalld would block ${users}.
      Set networking.firewall.backend to "nftables" or "iptables".
    ''
    ++ map (key: ''
      ${key} is off, which breaks ${users}.
      Remove it from boot.kernel.sysctl.
    '') (lib.optionals forwards disablesForwarding);
in
{
  config = lib.optionalAttrs (options ? boot) (
    lib.mkIf cfg.enable {
      assertions = map (text: {
        assertion = false;
        message = "services.blixard on ${hostName}: ${text}";
      }) refusals;
      # Stronger than the default of NixOS, and weaker than a user's setting.
      boot.kernel.sysctl = lib.mkIf forwards {
        "net.ipv4.conf.all.forwarding" = lib.mkOverride 900 true;
      };
    }
  );
}
