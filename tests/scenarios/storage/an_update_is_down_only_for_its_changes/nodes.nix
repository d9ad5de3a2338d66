{ cluster }:
cluster {
  hosts.alpha = { };
  vms.shop = {
    diskMiB = 32;
    memoryMiB = 128;
  };
}
