# Keeps the host's addresses until the drain has ended, and the VMs and the relay have stopped.
#
# systemd stops units in the reverse order of their start, but many that provide an address are not ordered before network.target.
# The agent must not simply start after them: a WireGuard peer can wait forever for a DNS server that is one of the VMs. So a target
# carries the order, and is started without waiting. Those units remain unchanged, because a switch would restart them.
{ config, lib, ... }:
let
  inherit (config.systemd) services;
  cfg = config.services.blixard;
  target = "blixard-addresses";

  # Patterns of the services whose stop can remove an address or a route.
  providers = [
    "network-addresses-.+"
    ".+-netdev"
    "systemd-networkd"
    "NetworkManager"
    "connman"
    "dhcpcd"
    "wireguard-.+"
    "wg-quick-.+"
    "tailscaled"
    "zerotierone"
    "netbird(-.+)?"
    "nebula@.+"
    "tinc[.].+"
    "openvpn-.+"
    "strongswan(-swanctl)?"
    "yggdrasil"
    "mycelium"
    "bird"
    "frr"
  ];
  isProvider = name: builtins.match (lib.concatStringsSep "|" providers) name != null;

  isAfterTarget =
    unit:
    builtins.match "blixard(-drain|-relay-shutdown|-vm@.*|-auto@.*)?[.]service|(${target}|multi-user|graphical|default)[.]target" unit
    != null;
  predecessorsOf = import ../lib/predecessors.nix { inherit lib; } {
    inherit (config) systemd;
    isFinal = isAfterTarget;
  };
  # Ordering such a service before Blixard too would make a cycle, which systemd breaks by skipping the stop of any unit in it.
  startsAfterBlixard = name: lib.any isAfterTarget (predecessorsOf "${name}.service");
  kept = lib.filter (name: isProvider name && !startsAfterBlixard name) (lib.attrNames services);
in
{
  config = lib.mkIf cfg.enable {
    systemd.targets.${target} = {
      description = "Addresses that Blixard needs during a shutdown";
      after = map (name: "${name}.service") kept;
      # The last of Blixard's units to stop.
      before = [ "blixard-relay-shutdown.service" ];
      # Otherwise a switch would queue an ordinary start, which the agent may have to wait for.
      unitConfig.X-OnlyManualStart = true;
      # No unit depends on it, so `systemctl isolate` would stop it, and nothing would start it again.
      unitConfig.IgnoreOnIsolate = true;
    };

    systemd.services.${target} = {
      description = "Activation of ${target}.target";
      wantedBy = [ "multi-user.target" ];
      # The target stays active, and takes its new order from the reload of a switch.
      restartIfChanged = false;
      serviceConfig = {
        Type = "oneshot";
        RemainAfterExit = true;
        ExecStart = "${config.systemd.package}/bin/systemctl start --job-mode=ignore-dependencies ${target}.target";
      };
    };
  };
}
