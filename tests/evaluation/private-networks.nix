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
  filtersForwarding =
    module:
    lib.hasInfix " drop"
      (nixos module).systemd.services.blixard-forwarding-filter.serviceConfig.ExecReload or "";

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
    testOnlyAHostThatWouldNotRouteGetsTheFilter = case [ "plain" ] (
      lib.attrNames (
        lib.filterAttrs (_: filtersForwarding) {
          plain = { };
          "no private network".services.blixard.networks = lib.mkForce { };
          "the same key".boot.kernel.sysctl."net.ipv4.conf.all.forwarding" = lib.mkDefault 1;
          "another key".boot.kernel.sysctl."net.ipv4.ip_forward" = true;
          docker.virtualisation.docker.enable = true;
          libvirt.virtualisation.libvirtd.enable = true;
          networkd.systemd.network = {
            enable = true;
            networks.lan.networkConfig.IPMasquerade = "ipv4";
          };
        }
      )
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
