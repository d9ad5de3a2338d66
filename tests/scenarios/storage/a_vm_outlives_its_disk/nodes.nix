{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
    gamma = { };
  };
  vms.mail = {
    diskMiB = 32;
    memoryMiB = 128;
    volumes.replicas = 2;
  };
}
