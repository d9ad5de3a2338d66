# Cases for ../guests.nix: interfaces and addresses.
{ lib, ... }:
let
  inherit (lib) head;
  inherit (import ./parts.nix)
    hasAddress
    hasNoAddress
    isPortable
    macvtap
    network
    networked
    routedTap
    tap
    ;

  interfaces = {
    "a macvtap runs on hosts that have its link" = {
      vm = {
        replicas = 2;
        config.microvm.interfaces = [ (macvtap "bridge") ];
      };
      holds = { entry, ... }: isPortable entry && entry.needs == [ "link:eno1" ];
    };
    "a pinned macvtap requires no new feature level" = {
      vm = {
        host = "alpha";
        config.microvm.interfaces = [ (macvtap "passthru") ];
      };
      holds =
        { entry, units, ... }:
        !(entry ? needs) && units."blixard-vm@web-0".environment.BLIXARD_PASSTHRU_LINKS == "eno1";
    };
    "a macvtap that takes over its link" = {
      vm.config.microvm.interfaces = [ (macvtap "passthru") ];
      refused = "the VM uses the interface eno1";
    };
    "the host refers to a tap that is renamed" = {
      host = routedTap;
      vm.config.microvm.interfaces = [ (tap "tap7") ];
      refused = "keepInterfaceNames = true";
    };
    "the new name is confirmed" = {
      host = routedTap;
      vm.keepInterfaceNames = false;
      vm.config.microvm.interfaces = [ (tap "tap7") ];
      holds = { replica, ... }: (head replica.interfaces).id == "tap7-0";
    };
    "the host's firewall refers to it" = {
      host.networking.firewall.extraForwardRules = ''iifname "tap7" accept'';
      vm.config.microvm.interfaces = [ (tap "tap7") ];
      refused = "networking.firewall refers to";
    };
    "the host's pattern matches the new name too" = {
      host.systemd.network.networks."30-taps".matchConfig.Name = [
        "eno1"
        "tap[0-9]*"
      ];
      vm.config.microvm.interfaces = [ (tap "tap7") ];
    };
    "a routed tap keeps its name and stays off the bridge" = {
      host = routedTap;
      vm = {
        host = "alpha";
        keepInterfaceNames = true;
        unbridgedInterfaces = [ "tap7" ];
        config.microvm.interfaces = [ (tap "tap7") ];
      };
      holds = facts: hasNoAddress facts && facts.replica.binScripts.blixard-bridges == "#: tap7 /none\n";
    };
    "an unbridged tap without a host" = {
      vm = {
        unbridgedInterfaces = [ "tap7" ];
        config.microvm.interfaces = [ (tap "tap7") ];
      };
      refused = "an unbridged tap";
    };
    "a tap-up script" = {
      vm = networked { microvm.binScripts.tap-up = lib.mkAfter "ip link set vm-web master br-dmz"; };
      warned = ''type = "bridge"'';
    };
    "replicas that forward one port" = {
      vm = {
        replicas = 2;
        config.microvm = {
          interfaces = [ (tap "net" // { type = "user"; }) ];
          forwardPorts = [
            {
              host.port = 8080;
              guest.port = 80;
            }
          ];
        };
      };
      warned = "forward the same host ports";
    };
  };

  addresses = {
    "Tailscale" = {
      vm = networked { services.tailscale.enable = true; } // {
        stateless = true;
      };
      holds = hasAddress;
    };
    "NetBird" = {
      vm = networked { services.netbird.enable = true; } // {
        stateless = true;
      };
      holds = hasAddress;
    };
    "WireGuard" = {
      vm = network "40-wg0" { Name = "wg0"; };
      holds = hasAddress;
    };
    "containers' interfaces" = {
      vm = network "19-docker" { Name = "veth* docker0"; };
      holds = hasAddress;
    };
    "a declared device" = {
      vm = networked {
        systemd.network.netdevs."10-vpn".netdevConfig = {
          Name = "vpn";
          Kind = "wireguard";
        };
        systemd.network.networks."40-vpn".name = "vpn";
      };
      holds = hasAddress;
    };
    "an unknown device" = {
      vm = network "40-vpn" { Name = "vpn"; };
      warned = "clusterAddresses to true";
      holds = hasNoAddress;
    };
    "a kind of device" = {
      vm = network "40-vpn" { Kind = "wireguard"; };
      holds = hasAddress;
    };
    "a network for Ethernet" = {
      vm = network "20-lan" { Type = "ether"; };
      holds = hasNoAddress;
    };
    "a network for e*" = {
      vm = network "20-lan" { Name = "e*"; };
      holds = hasNoAddress;
    };
    "a network for all but one name" = {
      vm = network "20-lan" { Name = "!wg0"; };
      holds = hasNoAddress;
    };
    "a network for a MAC address" = {
      vm = network "20-lan" { MACAddress = "02:00:00:00:00:10"; };
      holds = hasNoAddress;
    };
    "networking.interfaces" = {
      vm = networked { networking.interfaces.eth0.useDHCP = true; };
      holds = hasNoAddress;
    };
    "a network for a renamed interface" = {
      vm = networked {
        systemd.network.links."10-lan".linkConfig.Name = "lan";
        systemd.network.networks."20-lan".name = "lan";
      };
      holds = hasNoAddress;
    };
    "declining the cluster's address" = {
      vm = networked { } // {
        clusterAddresses = false;
      };
      holds = hasNoAddress;
    };
    "an overridden fallback network" = {
      vm = network "99-lan" { Type = "ether"; };
      warned = ''"99-lan"'';
      holds = hasAddress;
    };
    "a guest without networkd" = {
      vm = networked { microvm.optimize.enable = false; };
      warned = "does not run systemd-networkd";
    };
  };

in
interfaces // addresses
