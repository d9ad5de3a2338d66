# Cases for ../guests.nix: what two VMs cannot share.
{ lib, ... }:
let
  # `guestOf` is given a number, which differs between the VMs.
  twice = guestOf: {
    vm.config = guestOf "1";
    host.services.blixard.vms.other.config = guestOf "2" // {
      system.stateVersion = "26.05";
    };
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
  forwarding = twice (number: {
    microvm.interfaces = [ (interface number // { type = "user"; }) ];
    microvm.forwardPorts = [
      {
        host.port = 8080;
        guest.port = 80;
      }
    ];
  });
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
  "one CID under QEMU" = withCid "qemu" // {
    refused = "vsock CID";
  };
  "one CID under cloud-hypervisor" = withCid "cloud-hypervisor";
}
