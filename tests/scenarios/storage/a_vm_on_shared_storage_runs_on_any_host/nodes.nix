# Two hosts share /srv, which has the volumes of `disks` and the directory of `files`. The scenario changes the runners as the
# module would.
{ cluster }:
let
  host = {
    services.blixard.sharedStorage.mountPoints = [ "/srv" ];
    users.users.blixard-vm.uid = 400;
  };
  shared = instance: shares: {
    sharedStorage.mountPoint = "/srv";
    sharedInstances = [
      {
        inherit instance shares;
        mountPoint = "/srv";
      }
    ];
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = { };
  };
  vms.disks = shared "disks-0" [ ] // {
    memoryMiB = 128;
  };
  vms.files = shared "files-0" [
    {
      tag = "data";
      source = "/srv/files";
      socket = "/run/blixard-shares/files-0-data.sock";
      readOnly = false;
      command = "/usr/bin/virtiofsd --shared-dir=/srv/files";
    }
  ];
}
