# Cases for ../guests.nix: static addresses of a VM with two replicas.
{ lib, ... }:
let
  inherit (import ./parts.nix) networked tap;
  address = "10.0.0.50/24";
  replicated =
    module:
    networked module
    // {
      replicas = 2;
      clusterAddresses = false;
    };
  network = settings: replicated { systemd.network.networks."10-site" = settings; };
  matching =
    matchConfig:
    network {
      inherit matchConfig;
      networkConfig.Address = address;
    };
  ipv4.addresses = [
    {
      address = "10.0.0.50";
      prefixLength = 24;
    }
  ];

  refused = {
    "networkConfig.Address" = matching { Type = "ether"; };
    "a list of addresses" = network { addresses = [ { Address = address; } ]; };
    "a pattern that matches both host names" = matching { Host = "web-*"; };
    "a bridge that contains the NIC" = replicated {
      systemd.network.netdevs.lan.netdevConfig = {
        Name = "lan";
        Kind = "bridge";
      };
      systemd.network.networks = {
        "10-nic" = {
          matchConfig.Name = "eth0";
          networkConfig.Bridge = "lan";
        };
        "20-lan" = {
          matchConfig.Name = "lan";
          address = [ address ];
        };
      };
    };
    "scripted networking" = replicated {
      networking.useNetworkd = false;
      networking.interfaces.eth0 = { inherit ipv4; };
    };
  };
  accepted = {
    "one host name" = matching { Host = "web-1"; };
    "one MAC address" = matching { MACAddress = (tap "vm-web").mac; };
    "a fallback for the only replica without a network of its own" = replicated {
      systemd.network.networks = {
        "10-first" = {
          matchConfig.Host = "web-0";
          address = [ "10.0.0.49/24" ];
        };
        "20-other" = {
          matchConfig.Type = "ether";
          address = [ address ];
        };
      };
    };
    "the loopback" = matching { Name = "lo"; };
    "a WireGuard interface" = matching { Name = "wg0"; };
  };
  cases =
    expectation:
    lib.mapAttrs' (
      name: vm: lib.nameValuePair "an address of replicas: ${name}" ({ inherit vm; } // expectation)
    );
in
cases { refused = "would have the address ${address}"; } refused // cases { } accepted
