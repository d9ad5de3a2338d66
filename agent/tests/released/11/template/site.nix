{
  sshKey = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIExampleExampleExampleExampleExampleExampleExam you@laptop";

  hosts = {
    alpha.address = "10.0.0.1";
    beta.address = "10.0.0.2";
    gamma.address = "10.0.0.3";
    gamma.witness = true;
  };

  bridge = false;
}
