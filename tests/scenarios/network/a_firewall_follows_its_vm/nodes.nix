{ cluster }:
cluster {
  settings.lease = "fast";
  hosts = {
    alpha = { };
    beta = { };
    gamma = { };
  };
  vms.web.ready = "tcp://:80";
  vms.cache = {
    memoryMiB = 128;
    ready = "tcp://:80";
    migration.live = "always";
  };
}
