# Tests the module's handling of address ranges and br_netfilter. Fails with the cases whose result differs.
{
  lib,
  pkgs,
  runCommand,
}:
let
  blixard = {
    enable = true;
    clusterSecretFile = "/run/secrets/blixard";
    settings.cluster.servers = [ "alpha@10.0.0.1:7420" ];
    settings.vms.bridge = "br0";
  };

  # Returns the range in the manifest, and whether the build warns or fails, for a VM with this many replicas.
  assigned =
    replicas: range: gateway: dns:
    let
      host = import ../lib/alone.nix { inherit lib pkgs; } {
        networking.hostName = "alpha";
        services.blixard = blixard // {
          networks.default = {
            addresses = [ range ];
            inherit gateway dns;
          };
          vms.web = {
            runners = lib.genList (k: "/nix/store/${lib.fixedWidthNumber 32 k}-web") replicas;
            vcpus = 1;
            memoryMiB = 96;
            addresses = [ "default" ];
          };
        };
      };
      mentions = lib.any (lib.hasInfix "services.blixard.networks.default.addresses");
      failed = map (each: each.message) (lib.filter (each: !each.assertion) host.assertions);
    in
    if mentions failed then
      "refused"
    else
      toString (
        host.services.blixard.rendered.manifest.networks.default
        ++ lib.optional (mentions host.warnings) "warned"
      );

  # Returns the bridges that each firewall setting exempts.
  exempt =
    module:
    let
      host =
        (import (pkgs.path + "/nixos/lib/eval-config.nix") {
          inherit lib pkgs;
          system = null;
          modules = [
            ../../modules
            module
            {
              networking.hostName = "alpha";
              services.blixard = blixard // {
                bridges.br-dmz.interface = "eno2";
              };
            }
          ];
        }).config;
      bridgesIn = text: lib.filter (bridge: lib.hasInfix bridge text) both;
    in
    lib.filterAttrs (_: bridges: bridges != [ ]) (
      lib.mapAttrs (_: bridgesIn) {
        inherit (host.networking.firewall) extraCommands extraForwardRules extraReversePathFilterRules;
        unit = host.systemd.services.blixard-forward.script or "";
      }
    );
  both = [
    "br0"
    "br-dmz"
  ];
  docker.virtualisation.docker.enable = true;

  case = expected: expr: { inherit expected expr; };
  failures = lib.runTests {
    testRangeWithoutServersIsUnchanged = case "10.0.0.0-10.0.0.255/24" (
      assigned 2 "10.0.0.0-10.0.0.255/24" [ "10.0.1.1" "_dhcp4" ] [ "fd00::1" ]
    );
    testGatewaysAtTheEdgesAreLeftOut = case "10.0.0.2-10.0.0.253/24" (
      assigned 2 "10.0.0.0-10.0.0.255/24" [ "10.0.0.1" "10.0.0.254" ] [ "10.0.0.1" ]
    );
    testDnsServerMayBeAVm = case "10.0.0.100-10.0.0.199/24 warned" (
      assigned 2 "10.0.0.100-10.0.0.199/24" [ ] [ "10.0.0.100:5353#dns" ]
    );
    testGatewayInTheMiddleEndsTheRange = case "10.0.0.250-10.0.0.255/23 warned" (
      assigned 6 "10.0.0.250-10.0.1.99/23" [ "10.0.1.0" ] [ ]
    );
    testTooFewAddressesBelowTheGateway = case "refused" (
      assigned 7 "10.0.0.250-10.0.1.99/23" [ "10.0.1.0" ] [ ]
    );
    testOnlyTheGateway = case "refused" (assigned 1 "10.0.0.1-10.0.0.1/24" [ "10.0.0.1" ] [ ]);
    testIpv6 = case "fd00:0:0:0:0:0:0:2-fd00:0:0:0:0:0:0:ffff/64 warned" (
      assigned 2 "fd00::-fd00::1:0/64" [ "FD00:0::01" "fd00::1:0" ] [ "[fd00::53]:53%eth0" ]
    );
    testFirewallIsUntouchedWithoutBrNetfilter = case { } (exempt { });
    testIptablesWithDocker = case {
      extraCommands = both;
      unit = both;
    } (exempt docker);
    testNftablesWithBrNetfilter =
      case
        {
          extraForwardRules = both;
          extraReversePathFilterRules = both;
          unit = both;
        }
        (exempt {
          boot.kernelModules = [ "br_netfilter" ];
          networking.nftables.enable = true;
        });
    testNoReversePathFilterToExemptFrom = case { unit = both; } (
      exempt (docker // { networking.firewall.checkReversePath = false; })
    );
  };
in
if failures == [ ] then runCommand "networks" { } "touch $out" else throw (builtins.toJSON failures)
