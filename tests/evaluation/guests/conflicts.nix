# Cases for ../guests.nix: what two VMs cannot share.
{ lib, ... }:
let
  # `guestOf` is given a number, which differs between the VMs.
  twice = guestOf: {
    vm.config = guestOf "1";
    host.services.blixard.vms.other.config = guestOf "2" // {
      system.stateVersion = "26.11";
    };
  };
  withPci = path: {
    microvm.devices = [
      {
        bus = "pci";
        inherit path;
      }
    ];
  };
  onePciDevice =
    otherHost:
    lib.recursiveUpdate (twice (number: withPci (if number == "1" then "0A:00.0" else "0000:0a:00.0")))
      {
        vm.host = "alpha";
        host.services.blixard.vms.other.host = otherHost;
      };
  interface = number: {
    id = "vm${number}";
    mac = "02:00:00:00:00:0${number}";
  };
  static = address: bridge: number: {
    microvm.interfaces = [
      (
        interface number
        // {
          inherit bridge;
          type = if bridge == null then "tap" else "bridge";
        }
      )
    ];
    systemd.network.networks.lan = {
      matchConfig.Type = "ether";
      address = [ address ];
    };
  };
  forward = port: number: {
    microvm.interfaces = [ (interface number // { type = "user"; }) ];
    microvm.forwardPorts = [
      {
        host = { inherit port; };
        guest.port = 80;
      }
    ];
  };
  forwarding = twice (forward 8080);
  withCid =
    hypervisor:
    twice (_: {
      microvm = {
        inherit hypervisor;
        vsock.cid = 3;
      };
    });
in
{
  "one address on one LAN" = twice (static "10.0.0.50/24" null) // {
    warned = "other and web both have the address 10.0.0.50";
  };
  "one address on two LANs" = twice (number: static "10.0.0.100/24" "br${number}" number);
  "one address on the default bridge and on its name" =
    lib.recursiveUpdate
      (twice (number: static "10.0.0.50/24" (if number == "1" then null else "br0") number))
      {
        host.services.blixard.settings.vms.bridge = "br0";
        host.networking.bridges.br0.interfaces = [ ];
        warned = "both have the address";
      };
  "an address in a range" = {
    vm.config = static "10.0.0.100/24" null "1";
    warned = "is in the range";
  };
  "a server's address" = {
    vm.config = static "10.0.0.1/24" null "1";
    warned = "belongs to a host";
  };
  "a floating address" = {
    vm.config = static "10.0.0.50/24" null "1";
    host.services.blixard.vms.other = {
      config.system.stateVersion = "26.11";
      config.microvm.interfaces = [ (interface "2" // { type = "tap"; }) ];
      ready = "tcp://:80";
      service.publish = [
        {
          address = "10.0.0.50";
          port = 80;
        }
      ];
    };
    warned = "is a floating address of other";
  };
  "the relay's port" = {
    vm.config = forward 7424 "1";
    warned = "forwards port 7424";
  };
  "the port of the metrics" = {
    vm.config = forward 9100 "1";
    host.services.blixard.settings.metrics.listen = "[::]:9100";
    warned = "forwards port 9100";
  };
  "one host port" = forwarding // {
    warned = "both use port 8080/tcp";
  };
  "one host port on two hosts" = lib.recursiveUpdate forwarding {
    vm.placement.antiAffinity = [ "other" ];
  };
  "one host port in two zones" = lib.recursiveUpdate forwarding {
    vm.requires.zone = "a";
    host.services.blixard.vms.other.requires.zone = "b";
  };
  "one PCI device" = onePciDevice "alpha" // {
    warned = "both use the PCI device 0000:0a:00.0";
  };
  "one PCI address on two hosts, which check their IOMMU first" = onePciDevice "beta" // {
    holds =
      { units, ... }:
      lib.hasInfix "no IOMMU for the PCI device 0000:0a:00.0" (
        lib.head (lib.splitString "driver_override" units."blixard-vm@web-0".serviceConfig.ExecStartPre)
      );
  };
  "a PCI id instead of an address" = {
    vm = {
      host = "alpha";
      config = withPci "10de:1c82";
    };
    refused = "not a PCI address";
  };
  "one CID under QEMU" = withCid "qemu" // {
    refused = "vsock CID";
  };
  "one CID under cloud-hypervisor" = withCid "cloud-hypervisor";
}
