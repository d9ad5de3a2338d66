# Your site's settings: fill in every "". The other files work unchanged.
{
  # Public key for logging in as root to update the hosts: the line in ~/.ssh/id_ed25519.pub.
  sshKey = "";

  # The hosts' network.
  prefixLength = 24;
  gateway = "";
  nameserver = "";

  # The static address and wired interface of each host. For host-specific configuration, such as users, services or
  # another boot loader, add a list of files as `modules`.
  hosts = {
    alpha = {
      address = "";
      interface = "";
    };
    beta = {
      address = "";
      interface = "";
    };
    gamma = {
      address = "";
      interface = "";
    };
  };

  # The size of each host, with which `nix flake check` tests that the VMs survive the loss of one. A host that differs
  # gets a `capacity` of its own.
  capacity = {
    cpus = 4;
    memoryMiB = 8192;
    diskMiB = 100000;
  };

  # A free address in the same network for each VM instance.
  vms = {
    web-0 = "";
    web-1 = "";
  };
}
