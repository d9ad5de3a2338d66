# Keeps microvm.nix from starting an adopted VM, as it would after a reboot before the switch, or after a rollback of this host.
#
# This is a unit of its own, because a change to microvm.nix's units would restart all of its VMs.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  cfg = config.services.blixard;
  # The others would take the taps and devices of the cluster's instance.
  units = [
    "microvm@"
    "microvm-macvtap-interfaces@"
    "microvm-pci-devices@"
    "microvm-tap-interfaces@"
    "microvm-virtiofsd@"
  ];
  message = "cannot start microvm@%i: Blixard has adopted it; to return it to microvm.nix, run: blixard vm adopt %i --undo";
in
{
  config = lib.mkIf cfg.enable {
    systemd.services."blixard-adopted@" = {
      description = "Check that Blixard has not adopted the microvm.nix VM %i";
      requiredBy = map (unit: "${unit}.service") units;
      before = map (unit: "${unit}%i.service") units;
      restartIfChanged = false;
      startLimitIntervalSec = 0;
      # `blixard vm adopt` writes this file.
      unitConfig.ConditionPathExists = "${cfg.settings.node.data_dir}/vms/.adopted/%i";
      serviceConfig = import ../lib/confined.nix // {
        Type = "oneshot";
        DynamicUser = true;
        ExecStart = [
          "${pkgs.coreutils}/bin/echo \"${message}\""
          "${pkgs.coreutils}/bin/false"
        ];
      };
    };
  };
}
