# Keeps the cluster's traffic flowing while the iptables firewall reloads, which can outlast a lease on a busy host. The nftables
# backend reloads atomically.
#
# A reload recreates the chain nixos-drop, appends it to INPUT, runs the new configuration's extraStopCommands, and only then
# removes the old rules. Exceptions in that chain therefore apply for exactly one reload, and never to a port that it closes.
{
  config,
  lib,
  options,
  ...
}:
let
  inherit (lib) optionals;
  cfg = config.services.blixard;
  inherit (config) networking;
  inherit (networking) firewall;

  # Without the rest of NixOS, there is no firewall to examine.
  isNixos = options ? boot;

  tunnel = "blixard0";
  tcpPorts = lib.intersectLists firewall.allowedTCPPorts [
    (lib.toInt (lib.last (lib.splitString ":" cfg.settings.node.listen)))
    cfg.settings.relay.port
  ];
  udpPorts = lib.intersectLists firewall.allowedUDPPorts (
    lib.optional cfg.tunnel.enable cfg.tunnel.port
  );
  innerPorts = firewall.interfaces.${tunnel}.allowedUDPPorts or [ ];

  accept = program: match: "${program} -I nixos-drop ${match} -j ACCEPT";
  acceptPorts = match: map (port: accept "ip46tables" "${match} --dport ${toString port}");
  # The complete firewall accepts all of this too.
  betweenHosts =
    acceptPorts "-p tcp" tcpPorts
    ++ acceptPorts "-p udp" udpPorts
    # Replies come from the ports of other hosts, which this host's configuration does not know.
    ++ [ (accept "ip46tables" "-m conntrack --ctstate ESTABLISHED,RELATED") ]
    # Unlike ARP, neighbour discovery passes through the firewall.
    ++ optionals networking.enableIPv6 [
      (accept "ip6tables -w" "-p icmpv6 --icmpv6-type neighbour-solicitation")
      (accept "ip6tables -w" "-p icmpv6 --icmpv6-type neighbour-advertisement")
    ];
  commands = optionals cfg.openFirewall betweenHosts ++ acceptPorts "-i ${tunnel} -p udp" innerPorts;
in
{
  config = lib.optionalAttrs isNixos (
    lib.mkIf (cfg.enable && firewall.backend == "iptables") {
      # A stop runs these commands too. The chain is then unused or missing.
      networking.firewall.extraStopCommands = lib.concatLines (
        map (command: "${command} 2> /dev/null || true") commands
      );
    }
  );
}
