{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
  };
  vms = {
    ledger = {
      diskMiB = 256;
      memoryMiB = 128;
    };
    shop = {
      diskMiB = 32;
      memoryMiB = 128;
    };
  };
}
