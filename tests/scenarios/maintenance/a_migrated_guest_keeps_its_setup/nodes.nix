# No host has the label, so `assets` only provides the runner that the scenario starts from.
{ cluster }:
cluster {
  hosts = {
    alpha.services.blixard = {
      web.enable = true;
      metrics.enable = true;
    };
    beta = { };
  };
  vms.assets = {
    memoryMiB = 128;
    minHealthySeconds = 0;
    requires.template = "yes";
    updatePolicy = "live";
  };
}
