{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
    gamma = { };
  };
  settings.lease = "fast";
  vms.archive = {
    memoryMiB = 128;
    diskMiB = 32;
    volumes.replicas = 2;
  };
}
