# Bridges for VM networks, created with the standard NixOS options.
{ config, lib, ... }:
let
  inherit (lib) mkOption types;
  cfg = config.services.blixard;

  isTagged = bridge: bridge.vlan != null;
  # Linux allows 15 characters.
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
            description = "Host interface that connects the bridge to its network.";
          };
          vlan = mkOption {
            type = types.nullOr (types.ints.between 1 4094);
            default = null;
            example = 20;
            description = ''
              VLAN ID with which VM traffic is tagged on the interface. The interface may also be a port of another
              bridge, which then carries the untagged traffic. If null, the whole interface belongs to this bridge.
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
      Bridges that this host creates for VM networks, by name. A VM selects a bridge with the `bridge` attribute of an
      interface, and runs only on hosts that have it. The host has no address on these bridges unless
      {option}`networking.interfaces` assigns one. VMs can also use bridges that are created by other means.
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
    # A bridge without an address never reaches the state that network-online.target waits for.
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
