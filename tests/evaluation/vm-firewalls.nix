# Tests what firewalls add to the manifest, and what the build refuses. Fails with the cases whose result differs.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  inherit (import ./network-hosts.nix { inherit lib microvm pkgs; })
    alone
    base
    case
    nixos
    refuses
    ;

  appliance =
    settings:
    {
      pkgs = import pkgs.path { system = "x86_64-linux"; };
      image.sizeMiB = 1024;
      memoryMiB = 512;
    }
    // settings;
  guest =
    interfaces: settings:
    {
      config.system = base.system;
      config.microvm = { inherit interfaces; };
      stateless = true;
    }
    // settings;
  interface = type: number: {
    inherit type;
    id = "if${number}";
    mac = "02:00:00:00:00:${number}0";
  };
  from = name: [
    {
      from = [ name ];
      tcp = [
        80
        "8000-8099"
      ];
    }
  ];
  manifestOf =
    firewall:
    (alone {
      vms.db = guest [ ] {
        inherit firewall;
        network = "backend";
      };
    }).services.blixard.rendered.manifest;
  filtered = manifestOf {
    allow = from "db";
    allowOutbound = [ ];
  };
  warns =
    texts: host:
    refuses texts {
      assertions = map (message: {
        assertion = false;
        inherit message;
      }) (lib.filter (lib.hasInfix ".firewall:") host.warnings);
    };
  # `client` has an address from the cluster, `fixed` a static one on another LAN, and `db` is on a private network.
  withNamedPeers =
    networks:
    alone {
      networks = lib.recursiveUpdate { default.addresses = [ "10.0.0.100-10.0.0.199/24" ]; } networks;
      vms.client = guest [ (interface "tap" "1") ] {
        firewall.allowOutbound = [
          {
            to = [
              "fixed"
              "db"
            ];
          }
        ];
      };
      vms.fixed = guest [ (interface "bridge" "2" // { bridge = "br1"; }) ] {
        firewall.addresses = [ "10.0.5.50" ];
      };
      vms.db = guest [ ] {
        network = "backend";
        firewall.allow = from "client";
      };
    };
  decided = withNamedPeers {
    default.antiSpoofing = true;
    br1.antiSpoofing = false;
  };

  failures = lib.runTests {
    testAFirewallChangesNoVm = case (manifestOf { }) (removeAttrs filtered [ "firewalls" ]);
    testTheManifest = case {
      inbound = [
        {
          peers = [ "db" ];
          except = [ ];
          tcp = [
            80
            "8000-8099"
          ];
          udp = null;
          icmp = null;
        }
      ];
      outbound = [ ];
      addresses = [ ];
      exempt = false;
    } filtered.firewalls.db;
    testWhatCannotBeEnforced =
      refuses
        [
          ''no VM is named "typo"''
          "address of dhcp is not known"
          "dhcp.firewall: the VM's address on the LAN"
          ''"if1" of type "user"''
          ''"if2" of type "macvtap"''
        ]
        (alone {
          defaultDeny.outbound = true;
          networks.default.antiSpoofing = true;
          vms.dhcp = appliance {
            firewall.allow = from "typo" ++ from "fixed" ++ from "@any" ++ from "fd00::/8";
          };
          vms.fixed = appliance {
            firewall.addresses = [ "10.0.0.50" ];
            firewall.allowOutbound = [ { to = [ "dhcp" ]; } ];
          };
          vms.direct = guest [
            (interface "user" "1")
            (
              interface "macvtap" "2"
              // {
                macvtap = {
                  link = "eno1";
                  mode = "bridge";
                };
              }
            )
          ] { };
          vms.exempt = guest [ (interface "user" "3") ] { firewall.exempt = true; };
        });
    testAPublishedPortWithoutARule = warns [ "tcp port 443" ] (alone {
      vms.web = guest [ ] {
        network = "backend";
        firewall.allow = from "web";
        service.publish = [
          { port = 443; }
          { port = 8080; }
        ];
      };
    });
    testANamedPeerOnALanNeedsAChoice = refuses [
      ''client.firewall: the rules name fixed, whose addresses on the LAN "br1"''
      ''db.firewall: the rules name client, whose addresses on the LAN "default"''
    ] (withNamedPeers { });
    testEitherChoiceIsAccepted = refuses [ ] decided;
    testOnlyTrueReachesTheManifest = case {
      default = [ ];
    } decided.services.blixard.rendered.manifest.antiSpoofing;
    testAPrefixPermitsAnAddressFromDhcp = refuses [ ] (alone {
      vms.dhcp = appliance {
        firewall.allow = [ ];
        firewall.addresses = [ "10.0.5.0/24" ];
      };
    });
    testAReloadMustKeepTheLoginPortClosed = refuses [ "and other filters" ] (nixos {
      networking.nftables = {
        enable = true;
        flushRuleset = true;
      };
      services.blixard = {
        networks = lib.mkForce { };
        settings.vms.bridge = "br0";
        vms.web = guest [ (interface "tap" "1") ] { };
      };
      networking.bridges.br0.interfaces = [ ];
    });
    testAReloadMustKeepTheRules = refuses [ "rules of the VMs' firewalls" ] (nixos {
      networking.nftables = {
        enable = true;
        flushRuleset = true;
      };
      services.blixard = {
        networks = lib.mkForce { };
        defaultDeny.inbound = true;
      };
    });
    testADefaultWithoutVms = refuses [ "defaultDeny" ] (alone {
      vms = lib.mkForce null;
      defaultDeny.inbound = true;
    });
  };
in
if failures == [ ] then
  runCommand "vm-firewalls" { } "touch $out"
else
  throw (builtins.toJSON failures)
