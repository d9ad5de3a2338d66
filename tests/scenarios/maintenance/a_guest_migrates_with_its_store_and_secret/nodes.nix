{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
  };
  vms.assets = {
    memoryMiB = 128;
    # The module derives the same from the credential of the NixOS guest.
    needs = [ "file:/run/secrets/token" ];
    ready = "http://192.168.1.190/";
  };
}
