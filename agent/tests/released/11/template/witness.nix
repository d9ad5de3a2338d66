# Makes a host a witness: a server that offers no CPUs, and so runs no VMs.
{
  services.blixard = {
    # More than any machine has.
    settings.resources.reserve.cpus = 65535;
    # Keeps the guests' systems off its disk.
    runners = "pinned";
  };
}
