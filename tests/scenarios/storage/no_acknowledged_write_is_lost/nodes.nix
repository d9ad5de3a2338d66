{ cluster }:
let
  # A resync lasts long enough to be interrupted.
  withData.services.blixard.settings.relay.bandwidth_mib = 8;
  replicated = syncEveryWrite: {
    diskMiB = 256;
    memoryMiB = 128;
    volumes = {
      replicas = 2;
      inherit syncEveryWrite;
    };
  };
in
cluster {
  hosts = {
    alpha = withData;
    beta = withData;
    gamma.services.blixard.settings.resources.reserve.cpus = 2;
  };
  settings.lease = "fast";
  vms = {
    ledger = replicated false;
    vault = replicated true;
  };
}
