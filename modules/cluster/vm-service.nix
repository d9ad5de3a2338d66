# Per-VM options of its service.
{ config, lib, ... }:
let
  inherit (lib) literalMD mkOption types;
  port = types.either (types.ints.between 1 65535) (
    types.strMatching "[0-9]{1,5}-[0-9]{1,5}" // { description = "range such as \"10000-19999\""; }
  );
  address = types.strMatching "([0-9]{1,3}\\.){3}[0-9]{1,3}" // {
    description = "IPv4 address without a prefix length";
  };

  published =
    { config, ... }:
    {
      options = {
        address = mkOption {
          type = types.nullOr address;
          default = null;
          example = "192.0.2.80";
          description = ''
            Floating address: an unused address of the hosts' LAN, outside the ranges of DHCP and of
            {option}`services.blixard.networks`, or one of {option}`services.blixard.providerAddresses`. One host has it at
            a time, and several VMs can share it on different ports. If null, the port is on every host's own IPv4 addresses.
          '';
        };
        port = mkOption {
          type = port;
          description = "Port or range of ports that clients connect to.";
        };
        guestPort = mkOption {
          type = port;
          default = config.port;
          defaultText = literalMD "{option}`port`";
          description = "Port on which the replicas listen. A range keeps its numbers.";
        };
        protocol = mkOption {
          type = types.enum [
            "tcp"
            "udp"
          ];
          default = "tcp";
          description = "Protocol of the port. For both, add two entries.";
        };
      };
    };
in
{
  options.service = {
    enable = mkOption {
      type = types.bool;
      default = false;
      description = ''
        Whether the VM has one address and name, such as `web.backend.internal`, on its private network. New connections to
        any of its ports go to the ready replicas. Each guest gets this address in addition to its own, so a change of this
        option restarts the replicas. It requires a NixOS guest, or an image with cloud-init.
      '';
    };
    publish = mkOption {
      type = types.listOf (types.submodule published);
      default = [ ];
      example = [
        {
          address = "192.0.2.80";
          port = 80;
        }
        {
          port = 8080;
          guestPort = 80;
        }
      ];
      description = ''
        Ports at which anyone who reaches the hosts reaches the ready replicas, regardless of the hosts' firewalls.
        {option}`firewall.allow` restricts the clients. The replica sees a host's address instead of the client's, unless
        {option}`service.keepClientAddress` is set. It does not require {option}`service.enable`. A NixOS guest's firewall opens
        each `guestPort` on all interfaces, unless the guest has its own rule for that port. A change of these ports or their
        protocols therefore updates the guest, usually with a restart. Other changes restart no VM.
      '';
    };
    keepClientAddress = mkOption {
      type = types.nullOr types.bool;
      default = null;
      example = true;
      description = ''
        Whether the replicas see the address of a client of a published port. Only hosts with a ready replica then serve these
        ports, and a floating address follows a replica. A VM on a private network still appears as its host, in the replica's
        subnet. It requires a private network with NAT as the VM's only route out. Null is like false, except that the build
        fails if the VM publishes SMTP or DNS, whose servers usually trust their subnet.
      '';
    };
    outboundAddress = mkOption {
      type = types.nullOr address;
      default = null;
      example = "203.0.113.10";
      description = ''
        Floating address in {option}`service.publish` from which the VM connects to the outside, instead of its host's. The
        address then follows the VM, whose connections wait until it has arrived. It requires one replica, and a private network
        with NAT as the VM's only route out.
      '';
    };
    leaveSeconds = mkOption {
      type = types.ints.between 0 300;
      default = 2;
      description = ''
        Maximum time for open connections, from when a replica gets no new ones until its shutdown or update begins. The wait
        ends with the last connection.
      '';
    };
    failover = mkOption {
      type = types.enum [
        "automatic"
        "manual"
      ];
      default = config.failover;
      defaultText = literalMD "the VM's {option}`failover`";
      description = ''
        Failover policy of the floating addresses. With "automatic", a host that loses its lease releases them, so a loss
        of quorum interrupts them too. With "manual", with fewer than three servers, or if they only follow one instance
        with manual failover, they leave a lost host only after {command}`blixard node confirm-dead`.
      '';
    };
    network = mkOption {
      type = types.nullOr types.str;
      default = lib.head (config.network ++ config.addresses ++ [ null ]);
      defaultText = literalMD "the VM's first private network, or else the first LAN in which the cluster assigns its addresses";
      description = ''
        Network in which the service reaches the replicas. If null, it uses the address in {option}`ready`.
      '';
    };
  };
}
