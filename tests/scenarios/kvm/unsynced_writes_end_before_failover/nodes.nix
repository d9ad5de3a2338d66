{ cluster }:
let
  inherit (import ../common.nix) guest host witness;
  mountPoint = "/mnt/vms";
  client = {
    imports = [ host ];
    services.blixard.sharedStorage.mountPoints = [ mountPoint ];
    users.users.blixard-vm.uid = 400;
  };
in
cluster {
  hosts = {
    alpha = witness;
    beta = client;
    gamma = client;
  };
  vms.vault = guest // {
    sharedStorage = {
      inherit mountPoint;
      fencing = "reset";
    };
    sharedInstances = [
      {
        inherit mountPoint;
        instance = "vault-0";
        shares = [ ];
      }
    ];
  };
}
