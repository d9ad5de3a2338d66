{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
    gamma = { };
  };
  settings.lease = "fast";
  vms.ledger = {
    diskMiB = 256;
    memoryMiB = 128;
  };
}
