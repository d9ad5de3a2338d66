# Two hosts with replicated volumes and a shared storage, and a third server that runs no VMs.
{ cluster }:
let
  host = {
    services.blixard.sharedStorage.mountPoints = [ "/srv" ];
    users.users.blixard-vm.uid = 400;
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma.services.blixard.settings.resources.reserve.cpus = 2;
  };
  settings.lease = "fast";
  vms.mail = {
    diskMiB = 32;
    memoryMiB = 128;
    volumes.replicas = 2;
  };
  vms.wiki.sharedInstances = [
    {
      instance = "wiki-0";
      mountPoint = "/srv";
      shares = [ ];
    }
  ];
}
