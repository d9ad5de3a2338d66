{ cluster }:
let
  inherit (import ../common.nix) host witness;
in
cluster {
  hosts = {
    alpha = witness;
    beta = witness;
    gamma = {
      imports = [ host ];
      services.blixard.settings.resources = {
        cpus = 100;
        memory_mib = 65536;
      };
    };
  };
  # The default kill timeout, and a lease that outlasts 100 starts on one emulated CPU.
  settings.lease = {
    leaseMs = 60000;
    renewMs = 2000;
    killMs = 5000;
    waitMs = 66000;
  };
}
