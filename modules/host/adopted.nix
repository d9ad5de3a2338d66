# Keeps microvm.nix from starting an adopted VM while it is in the cluster, as it would after a rollback of this host.
#
# This is a unit of its own, because a change to microvm.nix's units would restart all of its VMs.
{ config, lib, ... }:
let
  cfg = config.services.blixard;
  # `blixard vm adopt` writes this file.
  record = "${cfg.settings.node.data_dir}/vms/.adopted/%i";
  # The others would take the taps and devices of the cluster's instance.
  units = map (name: "${name}@") [
    "microvm"
    "microvm-macvtap-interfaces"
    "microvm-pci-devices"
    "microvm-tap-interfaces"
  ];
in
{
  config = lib.mkIf cfg.enable {
    systemd.services."blixard-adopted@" = {
      description = "Check that the microvm.nix VM %i is not in the Blixard cluster";
      requiredBy = map (unit: "${unit}.service") units;
      before = map (unit: "${unit}%i.service") units;
      restartIfChanged = false;
      unitConfig.ConditionPathExists = record;
      serviceConfig = import ../lib/confined.nix // {
        Type = "oneshot";
        ExecStart = "${lib.getExe cfg.package} check-adopted --config /etc/blixard/config.toml -- %i";
        CapabilityBoundingSet = "";
        PrivateDevices = true;
        PrivateNetwork = true;
        RestrictAddressFamilies = [ "AF_UNIX" ];
        SystemCallFilter = [ "@system-service" ];
      };
    };
  };
}
