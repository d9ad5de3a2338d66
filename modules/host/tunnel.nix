# A host's part in private networks: its tunnel and its firewall. dns.nix has their DNS and DHCP server.
#
# The network service creates the links and their rules. Nothing here depends on a network's name, so a new network needs no switch.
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
  # Of the probes and of VXLAN; see agent/model/src/network.rs.
  innerPorts = [
    7426
    7427
  ];
  # Port 53 is redirected to this one; see agent/net/src/plan/private/dns.rs.
  dnsPort = 7428;

  # Without the rest of NixOS, there is no firewall to examine.
  isNixos = options ? boot;
  inherit (firewall) backend;
  mayBeOpen = import ../lib/may-be-open.nix { inherit lib; } firewall port;
  isAlone = lib.length cfg.settings.cluster.servers == 1 && cfg.settings.node.address == null;
  hostAddresses = import ../lib/host-addresses.nix { inherit lib; } config;
  ownTcpPorts = lib.concatLists (
    lib.attrValues (
      removeAttrs (import ../lib/host-ports.nix { inherit lib; } config) [ "OpenSSH listens on it" ]
    )
  );
  ofNetwork =
    name: network:
    map (address: ''
      the subnet ${network.subnet} of the private network ${name} overlaps ${address}, which the hosts use.
      Change services.blixard.networks.${name}.private.subnet.
    '') (lib.take 1 (lib.filter (overlaps network.subnet) hostAddresses))
    ++
      map
        (own: ''
          the guests of the private network ${name} must not reach port ${toString own} of the hosts, which is Blixard's.
          Remove it from services.blixard.networks.${name}.private.hostPorts.
        '')
        (
          lib.intersectLists ownTcpPorts network.hostPorts.tcp or [ ]
          ++ lib.intersectLists ([ port ] ++ innerPorts) network.hostPorts.udp or [ ]
        );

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
          && config.services.dnsmasq.settings ? dhcp-range
          && !(
            config.services.dnsmasq.settings ? bind-interfaces
            || config.services.dnsmasq.settings ? bind-dynamic
          )
        )
        ''
          services.dnsmasq serves DHCP on all addresses, so the DHCP server of private networks cannot start.
          Set bind-dynamic = true and its interfaces in services.dnsmasq.settings.
        ''
    ++ optional (lib.elem port innerPorts) ''
      UDP port ${toString port} is used within the tunnel.
      Set services.blixard.tunnel.port to another.
    '';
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
            allowedTCPPorts = [ dnsPort ];
            allowedUDPPorts = [
              67
              dnsPort
            ];
          };
        };
        extraForwardRules = lib.mkIf (backend == "nftables") ''iifname "${bridgeOf "*"}" accept'';
      };

      systemd.services.blixard-taps.path = [ pkgs.wireguard-tools ];
    }
  );
}
