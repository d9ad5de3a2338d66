# The cluster's scheduling policy.
{ lib, ... }:
let
  inherit (lib) mkOption types;
  switch =
    description:
    mkOption {
      type = types.bool;
      default = false;
      inherit description;
    };
in
{
  options.services.blixard.scheduling = {
    strategy = mkOption {
      type = types.enum [
        "balance"
        "pack"
      ];
      default = "balance";
      description = ''
        Choice among hosts that suit a VM equally well. `"balance"` takes the least utilised host. `"pack"` fills one
        host after another, and hosts with more labels last. All scheduling options are part of the manifest, so set
        them alongside {option}`services.blixard.vms`.
      '';
    };
    preemption = switch ''
      Whether an instance that fits on no host may stop instances with a lower priority, within their disruption
      budgets. The budget does not protect a VM with a single replica. A preempted instance is down until a host has
      capacity for it.
    '';
    rebalance = switch ''
      Whether running instances are moved automatically to restore spread, preferences and the balance of reserved
      resources. An instance moves only if it can migrate live, or if another replica is ready.
    '';
    reserveFailoverCapacity = switch ''
      Whether a new instance stays pending if, with it, the loss of one host would leave more VMs without capacity.
    '';
  };
}
