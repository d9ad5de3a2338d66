# Tests what a host accepts while NixOS reloads its iptables firewall. Fails with the cases whose result differs.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  inherit (import ./network-hosts.nix { inherit lib microvm pkgs; }) case nixos;

  # The firewall's unit gets the text of each script instead of its path.
  inlineScripts.nixpkgs.overlays = [ (_: _: { writeScriptBin = _: text: text; }) ];
  # Returns the matches of the rules that a reload inserts after it has created its chain, and before it removes the old rules.
  acceptedBy =
    module:
    lib.pipe (nixos (inlineScripts // module)).systemd.services.firewall.serviceConfig.ExecReload [
      (builtins.split "-A INPUT -j nixos-drop")
      (parts: lib.elemAt parts 2)
      (builtins.split "-D INPUT -j nixos-fw")
      lib.head
      (builtins.split "-I nixos-drop ([^\n]*) -j ACCEPT")
      (lib.filter lib.isList)
      lib.concatLists
    ];

  replies = "-m conntrack --ctstate ESTABLISHED,RELATED";
  betweenHosts = [
    "-p tcp --dport 7420"
    "-p tcp --dport 7424"
    "-p udp --dport 7425"
    replies
    "-p icmpv6 --icmpv6-type neighbour-solicitation"
    "-p icmpv6 --icmpv6-type neighbour-advertisement"
  ];
  withinTunnel = [
    "-i blixard0 -p udp --dport 7426"
    "-i blixard0 -p udp --dport 7427"
  ];
  withNftables = nixos { networking.nftables.enable = true; };

  failures = lib.runTests {
    testTheClustersPortsStayOpen = case (betweenHosts ++ withinTunnel) (acceptedBy { });
    testChangedPortsStayOpen =
      case [ "-p tcp --dport 8420" "-p tcp --dport 8424" replies ]
        (acceptedBy {
          networking.enableIPv6 = false;
          services.blixard = {
            settings.node.listen = "0.0.0.0:8420";
            settings.relay.port = 8424;
            tunnel.enable = false;
          };
        });
    testClosedPortsStayClosed = case withinTunnel (acceptedBy {
      services.blixard.openFirewall = false;
    });
    testOverriddenPortsStayClosed = case ([ replies ] ++ withinTunnel) (acceptedBy {
      networking.enableIPv6 = false;
      networking.firewall.allowedTCPPorts = lib.mkForce [ 22 ];
      networking.firewall.allowedUDPPorts = lib.mkForce [ ];
    });
    testNoRuleOutlivesItsConfiguration = case false (
      lib.hasInfix "INPUT" (nixos { }).networking.firewall.extraCommands
    );
    testNftablesGetsNoCommands = case "" withNftables.networking.firewall.extraStopCommands;
  };
in
if failures == [ ] then
  runCommand "firewall-reload" { } "touch $out"
else
  throw (builtins.toJSON failures)
