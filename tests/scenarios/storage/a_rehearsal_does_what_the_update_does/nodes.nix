{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
  };
  settings.servers = 1;
  servers = [ "alpha" ];
  vms.shop = {
    diskMiB = 32;
    memoryMiB = 128;
    ready = "http://192.168.1.170/cgi-bin/sql";
    probationSeconds = 1;
  };
}
