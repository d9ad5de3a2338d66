# Per-VM options of its service.
{ config, lib, ... }:
let
  inherit (lib) literalMD mkOption types;
  port = types.ints.between 1 65535;

  published =
    { config, ... }:
    {
      options = {
        address = mkOption {
          type = types.nullOr (
            types.strMatching "([0-9]{1,3}\\.){3}[0-9]{1,3}"
            // {
              description = "IPv4 address without a prefix length";
            }
          );
          default = null;
          example = "192.0.2.80";
          description = ''
            Floating address: an unused address of the hosts' LAN, outside the ranges of DHCP and of
            {option}`services.blixard.networks`. One host has it at a time. If null, the port is on every host's own
            IPv4 addresses.
          '';
        };
        port = mkOption {
          type = port;
          description = "Port that clients connect to.";
        };
        guestPort = mkOption {
          type = port;
          default = config.port;
          defaultText = literalMD "{option}`port`";
          description = "Port on which the replicas listen. Open it in the guest's firewall.";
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
        {option}`firewall.allow` restricts the clients. The replica sees a host's address instead of the client's. It does
        not require {option}`service.enable`, and a change restarts no VM.
      '';
    };
    leaveSeconds = mkOption {
      type = types.ints.between 0 300;
      default = 2;
      description = "Time for open requests, from when a replica gets no new connections until its shutdown or update begins.";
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
        of quorum interrupts them too. With "manual", or with fewer than three servers, they leave a lost host only after
        {command}`blixard node confirm-dead`.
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
