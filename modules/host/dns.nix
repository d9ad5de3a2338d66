# The DNS and DHCP server of private networks, and the host's resolver for their names. Neither displaces the host's own DNS server.
{
  config,
  lib,
  options,
  pkgs,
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
    || config.services.dnsmasq.enable
    || virtualisation.docker.enable
    || virtualisation.podman.enable
    || lib.any (server: lib.hasPrefix "127." server || server == "::1") (
      lib.remove "127.0.0.53" networking.nameservers
    );

  # The stub listener would take port 53 first at boot. On another port it still serves the guests, and programs use NSS.
  movesStub = isOnlyForBlixard && mayServeDns;
  stubPort = "7428";

  usesDhcpcd =
    networking.dhcpcd.enable
    && (
      networking.useDHCP
      || lib.any (interface: interface.useDHCP == true) (lib.attrValues networking.interfaces)
    );

  # The unit sees the files that the network service writes here.
  dnsFiles = "/run/blixard-dns-files";
  dnsOptions = [
    "--conf-file=${dnsFiles}/dnsmasq.conf"
    "--addn-hosts=${dnsFiles}/names"
    "--dhcp-hostsfile=${dnsFiles}/leases"
    "--pid-file=/run/blixard-dns/pid"
    "--bind-interfaces"
    "--except-interface=lo"
    "--no-hosts"
    "--dhcp-authoritative"
    "--dhcp-lease-max=100000"
    "--leasefile-ro"
    # A guest must not choose a name.
    "--dhcp-ignore-names"
    # These two spare it CAP_NET_ADMIN and CAP_NET_RAW.
    "--dhcp-broadcast"
    "--no-ping"
  ]
  ++ lib.optionals movesStub [
    "--no-resolv"
    "--server=127.0.0.1#${stubPort}"
  ];
in
{
  config = lib.optionalAttrs (options ? boot) (
    lib.mkIf (cfg.enable && cfg.tunnel.enable) {
      # The network service starts it once the bridges exist.
      systemd.services.blixard-dns = {
        description = "DNS and DHCP server of Blixard's private networks";
        # At shutdown, guests resolve names until they have left.
        before = [ "blixard-drain.service" ];
        stopIfChanged = false;
        startLimitIntervalSec = 0;
        serviceConfig = import ../lib/confined.nix // {
          # It forks once it is listening.
          Type = "forking";
          PIDFile = "/run/blixard-dns/pid";
          ExecStart = "${pkgs.dnsmasq}/bin/dnsmasq ${toString dnsOptions}";
          Restart = "always";
          RestartSec = "1s";
          TimeoutSec = "10s";
          DynamicUser = true;
          RuntimeDirectory = "blixard-dns";
          BindReadOnlyPaths = "/run/blixard/dns:${dnsFiles}";
          AmbientCapabilities = [ "CAP_NET_BIND_SERVICE" ];
          CapabilityBoundingSet = [ "CAP_NET_BIND_SERVICE" ];
          RestrictAddressFamilies = [
            "AF_INET"
            "AF_INET6"
            "AF_NETLINK"
            "AF_UNIX"
          ];
          PrivateDevices = true;
          SystemCallFilter = [ "@system-service" ];
        };
      };

      services.resolved = {
        # It would bypass a local resolver.
        enable = lib.mkIf (!networking.resolvconf.useLocalResolver) (lib.mkOverride priority true);
        settings.Resolve = lib.mkIf movesStub {
          DNSStubListener = lib.mkDefault false;
          DNSStubListenerExtra = [ "127.0.0.1:${stubPort}" ];
        };
      };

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
