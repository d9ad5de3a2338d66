{ cluster }:
cluster {
  hosts.alpha = { };
  vms.ledger = {
    diskMiB = 256;
    memoryMiB = 128;
  };
}
