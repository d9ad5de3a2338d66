# Bridges for networks of VMs, made by NixOS' own options.
{ config, lib, ... }:
let
  inherit (lib) mkOption types;
  cfg = config.services.blixard;

  isTagged = bridge: bridge.vlan != null;
  # Linux takes 15 characters.
  port =
    { interface, vlan, ... }:
    let
      name = "${interface}.${toString vlan}";
    in
    if vlan == null then
      interface
    else if lib.stringLength name <= 15 then
      name
    else
      "vlan${toString vlan}";
in
{
  options.services.blixard.bridges = mkOption {
    type = types.attrsOf (
      types.submodule {
        options = {
          interface = mkOption {
            type = types.str;
            example = "eno1";
            description = "Network interface of this host through which the bridge reaches its network.";
          };
          vlan = mkOption {
            type = types.nullOr (types.ints.between 1 4094);
            default = null;
            example = 20;
            description = ''
              VLAN of the network: what VMs send leaves the interface with this tag. The interface may be a port of another
              bridge, too, whose network is the untagged one. With null the whole interface belongs to this bridge.
            '';
          };
        };
      }
    );
    default = { };
    example = {
      br-dmz = {
        interface = "eno1";
        vlan = 20;
      };
    };
    description = ''
      Bridges that this host makes for networks of VMs, by name. VMs get there by `bridge` of their interfaces, and run only on
      hosts that have the bridge. This host itself has no address in these networks unless
      {option}`networking.interfaces` gives it one. Bridges that are made in another way serve VMs as well.
    '';
  };

  config = lib.mkIf (cfg.enable && cfg.bridges != { }) {
    networking.bridges = lib.mapAttrs (_: bridge: { interfaces = [ (port bridge) ]; }) cfg.bridges;
    networking.vlans = lib.mapAttrs' (
      _: bridge:
      lib.nameValuePair (port bridge) {
        id = bridge.vlan;
        inherit (bridge) interface;
      }
    ) (lib.filterAttrs (_: isTagged) cfg.bridges);
    # Without an address it never gets as far as network-online.target waits for.
    systemd.network.networks = lib.mapAttrs' (
      name: _:
      lib.nameValuePair "40-${name}" {
        matchConfig.Name = name;
        linkConfig.RequiredForOnline = lib.mkDefault "no";
        networkConfig.LinkLocalAddressing = lib.mkDefault "no";
      }
    ) cfg.bridges;
  };
}
