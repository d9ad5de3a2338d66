{
  sshKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIExampleExampleExampleExampleExampleExampleExam you@laptop";

  prefixLength = 24;
  gateway = "10.0.0.254";
  nameserver = "10.0.0.254";

  hosts = {
    alpha = {
      address = "10.0.0.1";
      interface = "eno1";
    };
    beta = {
      address = "10.0.0.2";
      interface = "eno1";
    };
    gamma = {
      address = "10.0.0.3";
      interface = "eno1";
    };
  };

  capacity = {
    cpus = 4;
    memoryMiB = 8192;
    diskMiB = 100000;
  };

  vms = {
    web-0 = "10.0.0.100";
    web-1 = "10.0.0.101";
  };
}
