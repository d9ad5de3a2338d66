# What the scenarios on hosts with KVM declare.
let
  host =
    { lib, ... }:
    {
      services.blixard.settings.fence.watchdog = lib.mkForce "/dev/watchdog";
    };
in
{
  inherit host;
  # A server that runs no VMs.
  witness = {
    imports = [ host ];
    services.blixard.settings.resources.reserve.cpus = 2;
  };
  guest = {
    kvm = true;
    memoryMiB = 192;
  };
}
