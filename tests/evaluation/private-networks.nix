# Tests what private networks add to guests and hosts, and what the build refuses. Fails with the cases whose result differs.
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

  hypervisors = [
    "cloud-hypervisor"
    "firecracker"
    "qemu"
  ];
  attached = alone {
    networks.default = {
      addresses = [ "10.0.0.100-10.0.0.199/24" ];
      gateway = [ "10.0.0.254" ];
      antiSpoofing = true;
    };
    vms =
      lib.genAttrs hypervisors (hypervisor: {
        network = "backend";
        stateless = true;
        config.microvm = { inherit hypervisor; };
        config.system = base.system;
      })
      // {
        static = {
          stateless = true;
          network = "backend";
          config = {
            microvm.interfaces = [
              {
                type = "tap";
                id = "vm-static";
                mac = "02:00:00:00:00:10";
              }
            ];
            inherit (base) system;
            systemd.network.networks."10-lan".matchConfig.Type = "ether";
          };
        };
      };
  };
  inherit (attached.services.blixard.rendered) manifest;
  guest = attached.services.blixard.vms.static.evaluated.config;
  withNftables = nixos {
    networking.nftables.enable = true;
    networking.firewall.filterForward = true;
  };
  # What a switch to this host does about forwarding, if the previous system had the filter.
  forwardingOf =
    module:
    let
      host = nixos module;
      activation = host.system.activationScripts.blixard-forwarding or "";
    in
    lib.optional (host.systemd.services ? blixard-forwarding-filter) "filters"
    ++ lib.optional (lib.hasInfix "echo 0" activation) "turns off"
    ++ lib.optional (lib.hasInfix "delete table" activation) "removes";

  failures = lib.runTests {
    testOneLineAttachesAnyGuest = case (lib.replicate 4 "backend network:backend") (
      lib.mapAttrsToList (
        _: vm: builtins.deepSeq vm.runners (toString (vm.addresses ++ vm.needs))
      ) manifest.vms
    );
    testTheseGuestsAreAccepted = refuses [ ] attached;
    testTheOwnInterfaceStaysFirst = case [ null "bx-backend" ] (
      map (interface: interface.bridge) guest.microvm.interfaces
    );
    testTheGuestGetsItsSettings = case [ ] (
      lib.subtractLists (lib.splitString "\n" guest.environment.etc."blixard/network-0".text) [
        "DNS=10.80.0.1"
        "Gateway=10.80.0.1"
        "MTUBytes=1370"
      ]
    );
    testAntiSpoofingKnowsTheGateway = case { default = [ "10.0.0.254" ]; } manifest.antiSpoofing;
    testAnImageNeedsNoLan = case [ "bx-backend" ] (
      map (interface: interface.bridge)
        (alone {
          vms.appliance = {
            image = { };
            network = "backend";
          };
        }).services.blixard.vms.appliance.image.interfaces
    );
    testFaultyNetworks =
      refuses
        [
          "overlaps the network"
          "not a valid name"
          "has no effect"
          "no private network \"typo\""
          "for a LAN"
        ]
        (alone {
          networks = {
            wide.private.subnet = "10.80.0.0/16";
            "Has.Dots".private.subnet = "10.81.0.0/24";
            backend.dns = [ "10.0.0.254" ];
            empty = { };
          };
          vms.web = {
            network = "typo";
            stateless = true;
            config = { };
          };
        });
    testFaultyHost =
      refuses
        [
          "blocks UDP port 7425"
          "flushRuleset"
          "ip_forward is off"
          "overlaps 10.0.1.1:7420"
          "overlaps 10.80.0.1,"
          "overlaps 10.81.0.2/16"
          "services.dnsmasq"
        ]
        (nixos {
          services.blixard.openFirewall = false;
          services.blixard.networks.clash.private.subnet = "10.0.1.0/24";
          networking.nftables.enable = true;
          networking.nftables.flushRuleset = true;
          networking.defaultGateway = "10.80.0.1";
          services.blixard.networks.inner.private.subnet = "10.81.1.0/24";
          systemd.network.networks.lan.addresses = [ { Address = "10.81.0.2/16"; } ];
          services.dnsmasq.enable = true;
          services.dnsmasq.settings.dhcp-range = "10.0.0.100,10.0.0.200";
          boot.kernel.sysctl."net.ipv4.ip_forward" = 0;
        });
    testOnlyAHostThatWouldNotRouteGetsTheFilter = case [ "filters" ] (forwardingOf { });
    testForwardingEndsWithTheFilter =
      case
        (lib.replicate 2 [
          "turns off"
          "removes"
        ])
        (
          map forwardingOf [
            { services.blixard.networks = lib.mkForce { }; }
            { services.blixard.enable = lib.mkForce false; }
          ]
        );
    testAHostThatRoutesOnPurposeKeepsForwarding = case (lib.replicate 5 [ "removes" ]) (
      map forwardingOf [
        { boot.kernel.sysctl."net.ipv4.conf.all.forwarding" = lib.mkDefault 1; }
        { boot.kernel.sysctl."net.ipv4.ip_forward" = true; }
        { virtualisation.docker.enable = true; }
        { virtualisation.libvirtd.enable = true; }
        {
          systemd.network.enable = true;
          systemd.network.networks.lan.networkConfig.IPMasquerade = "ipv4";
        }
      ]
    );
    testAFilteringHostIsAccepted = refuses [ ] withNftables;
    testItForwardsForTheGuests = case true (
      withNftables.boot.kernel.sysctl."net.ipv4.conf.all.forwarding"
      && lib.hasInfix "bx-*" withNftables.networking.firewall.extraForwardRules
    );
  };
in
if failures == [ ] then
  runCommand "private-networks" { } "touch $out"
else
  throw (builtins.toJSON failures)
