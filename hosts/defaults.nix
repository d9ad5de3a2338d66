# What every VM has, unless it sets its own. A VM that is only on your LAN sets `network = [ ];`.
{ lib, ... }:
{
  services.blixard.networks.backend.private.subnet = lib.mkDefault "10.80.0.0/24";

  services.blixard.vmDefaults = {
    network = "backend";
    # Leave this as it is when you update nixpkgs: it selects the formats of the guests' data.
    config.system.stateVersion = lib.mkDefault "26.11";
  };
}
