# A host's part in private networks: its firewall, its DNS and DHCP server, and what must leave their links alone.
#
# The tap service creates the links and their rules. Nothing here depends on a network's name, so a new network needs no switch.
{
  config,
  lib,
  options,
  pkgs,
  ...
}:
let
  inherit (lib) mkOption optional types;
  inherit (import ../lib/private-networks.nix { inherit lib; }) bridgeOf overlaps;
  cfg = config.services.blixard;
  inherit (config) networking;
  inherit (networking) firewall;
  inherit (cfg.tunnel) port;

  tunnel = "blixard0";
  links = [
    tunnel
    (bridgeOf "*")
    "bxv*"
  ];
  # Of the probes and of VXLAN; see agent/core/src/network.rs.
  innerPorts = [
    7426
    7427
  ];
  # The unit sees the files that the tap service writes here.
  dnsFiles = "/run/blixard-dns-files";

  # Without the rest of NixOS, there is no firewall to examine.
  isNixos = options ? boot;
  backend = firewall.backend or (if networking.nftables.enable then "nftables" else "iptables");
  opensPort =
    rules:
    lib.elem port rules.allowedUDPPorts
    || lib.any (range: range.from <= port && port <= range.to) rules.allowedUDPPortRanges;
  mayBeOpen =
    !firewall.enable
    || lib.any opensPort ([ firewall ] ++ lib.attrValues firewall.interfaces)
    || lib.remove "lo" firewall.trustedInterfaces != [ ]
    || lib.hasInfix (toString port) (firewall.extraCommands + firewall.extraInputRules);
  usesDhcpcd =
    networking.dhcpcd.enable
    && (
      networking.useDHCP
      || lib.any (interface: interface.useDHCP == true) (lib.attrValues networking.interfaces)
    );
  isAlone = lib.length cfg.settings.cluster.servers == 1 && cfg.settings.node.address == null;
  hostAddresses = import ../lib/host-addresses.nix { inherit lib; } config;
  ofNetwork =
    name: network:
    map (address: ''
      the subnet ${network.subnet} of the private network ${name} overlaps ${address}, which the hosts use.
      Change services.blixard.networks.${name}.private.subnet.
    '') (lib.take 1 (lib.filter (overlaps network.subnet) hostAddresses));

  refusals =
    lib.concatLists (lib.mapAttrsToList ofNetwork cfg.rendered.privateNetworks)
    ++ optional (!mayBeOpen && !isAlone) ''
      the firewall blocks UDP port ${toString port}, so private networks cannot reach other hosts.
      Set services.blixard.openFirewall = true, or open that port for the other hosts.
    ''
    ++
      optional
        (
          config.services.dnsmasq.enable
          && !(
            config.services.dnsmasq.settings ? bind-interfaces
            || config.services.dnsmasq.settings ? bind-dynamic
          )
        )
        ''
          services.dnsmasq listens on all addresses, so the DNS server of private networks cannot start.
          Set bind-dynamic = true and its interfaces in services.dnsmasq.settings.
        ''
    ++ optional (lib.elem port innerPorts) ''
      UDP port ${toString port} is used within the tunnel.
      Set services.blixard.tunnel.port to another.
    '';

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
  ];
in
{
  options.services.blixard.tunnel = {
    enable = mkOption {
      type = types.bool;
      default = cfg.rendered.privateNetworks != { };
      defaultText = lib.literalMD "whether this host's manifest has a private network";
      description = ''
        Whether this host takes part in private networks, and can run their VMs. It enables IPv4 forwarding and, by default,
        systemd-resolved. Set it on a host that declares no VMs.
      '';
    };
    port = mkOption {
      type = types.ints.between 1 65535;
      default = 7425;
      description = ''
        UDP port of the WireGuard tunnel that carries private networks between hosts.
        {option}`services.blixard.openFirewall` opens it.
      '';
    };
  };

  config = lib.optionalAttrs isNixos (
    lib.mkIf (cfg.enable && cfg.tunnel.enable) {
      assertions = map (text: {
        assertion = false;
        message = "services.blixard on ${networking.hostName}: ${text}";
      }) refusals;

      boot.kernelModules = [
        "bridge"
        "vxlan"
        "wireguard"
      ];

      networking.firewall = {
        allowedUDPPorts = optional cfg.openFirewall port;
        interfaces = {
          ${tunnel}.allowedUDPPorts = innerPorts;
          ${bridgeOf (if backend == "iptables" then "+" else "*")} = {
            allowedTCPPorts = [ 53 ];
            allowedUDPPorts = [
              53
              67
            ];
          };
        };
        extraForwardRules = lib.mkIf (backend == "nftables") ''iifname "${bridgeOf "*"}" accept'';
      };

      networking.dhcpcd.denyInterfaces = links;
      networking.networkmanager.unmanaged = map (link: "interface-name:${link}") links;
      systemd.network.networks."05-blixard-private" = {
        matchConfig.Name = links;
        linkConfig.Unmanaged = true;
      };

      # It lets this host resolve the names of instances. It would bypass a local resolver, and dhcpcd reaches it only through polkit.
      services.resolved.enable = lib.mkIf (!networking.resolvconf.useLocalResolver) (lib.mkDefault true);
      security.polkit.enable = lib.mkIf (config.services.resolved.enable && usesDhcpcd) (
        lib.mkDefault true
      );

      systemd.services.blixard-taps.path = [ pkgs.wireguard-tools ];
      # The tap service starts it once the bridges exist.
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
    }
  );
}
