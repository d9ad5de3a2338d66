# Per-VM options of its firewall.
{ config, lib, ... }:
let
  inherit (lib) mkOption types;
  inherit (import ../image/devices.nix { inherit lib; }) staticIps;
  prefix = types.strMatching "[0-9a-fA-F]*[.:][0-9a-fA-F.:]+(/[0-9]{1,3})?" // {
    description = "IP address or prefix";
  };
  ports =
    protocol:
    mkOption {
      type = types.nullOr (
        types.listOf (types.either (types.ints.between 1 65535) (types.strMatching "[0-9]+-[0-9]+"))
      );
      default = null;
      example = [
        443
        "8000-8099"
      ];
      description = "${protocol} ports of the server. A rule without `tcp`, `udp` and `icmp` allows all protocols.";
    };

  rules =
    peers:
    types.nullOr (
      types.listOf (
        types.submodule {
          options = {
            ${peers} = mkOption {
              type = types.listOf types.str;
              example = [
                "app"
                "192.0.2.0/24"
              ];
              description = ''
                Names of VMs, IPv4 or IPv6 addresses and prefixes, `@hosts`, `@internet` or `@any`. A name stands for all
                replicas and the VM's service.
              '';
            };
            except = mkOption {
              type = types.listOf prefix;
              default = [ ];
              description = "Addresses and prefixes to which this rule does not apply. Another rule can still allow them.";
            };
            tcp = ports "TCP";
            udp = ports "UDP";
            icmp = mkOption {
              type = types.nullOr types.bool;
              default = null;
              description = "Whether the rule allows {command}`ping`. If set, the rule has only the listed protocols. ICMP errors need no rule.";
            };
          };
        }
      )
    );
in
{
  options.firewall = {
    allow = mkOption {
      type = rules "from";
      default = null;
      example = [
        {
          from = [ "app" ];
          tcp = [ 5432 ];
        }
      ];
      description = ''
        Connections that others may open to the VM, also through its service. Its host drops all others. If null,
        {option}`services.blixard.defaultDeny.inbound` decides. A change restarts no VM.
      '';
    };
    allowOutbound = mkOption {
      type = rules "to";
      default = null;
      example = [ { to = [ "@internet" ]; } ];
      description = ''
        Connections that the VM may open. Its host drops all others; on a LAN, that includes DNS. If null,
        {option}`services.blixard.defaultDeny.outbound` decides. A change restarts no VM.
      '';
    };
    addresses = mkOption {
      type = types.listOf prefix;
      apply = own: own ++ lib.subtractLists own (staticIps config.image);
      default = [ ];
      example = [ "192.0.2.50" ];
      description = ''
        Addresses on a LAN that the guest configures itself or has reserved in DHCP. In the rules of other VMs, its name
        stands for them. With a firewall, it can send only from these and from its cluster addresses. A prefix, such as
        the one for IPv6 autoconfiguration, only permits sending. Those of {option}`image.interfaces` are included.
        A VM with a firewall must set this if it has a tap without a cluster address, unless it is a {option}`router`.
      '';
    };
    exempt = mkOption {
      type = types.bool;
      default = false;
      description = "Whether {option}`services.blixard.defaultDeny` does not apply to this VM. Its own rules still do.";
    };
  };
}
