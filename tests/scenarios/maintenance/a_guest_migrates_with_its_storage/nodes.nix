{ cluster }:
let
  host.services.blixard.sharedStorage.mountPoints = [ "/srv" ];
  host.users.users.blixard-vm.uid = 400;
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = { };
  };
  vms.mail = {
    memoryMiB = 128;
    diskMiB = 32;
    sharedInstances = [
      {
        instance = "mail-0";
        mountPoint = "/srv";
        shares = [ ];
      }
    ];
  };
}
