# Your site's settings: fill in every "", and run `nix run .#survey`.
{
  # Public key with which you log in to the hosts: the line in ~/.ssh/id_ed25519.pub.
  sshKey = "";
  # To log in as another user than root, name one who may use sudo without a password: `sshUser = "admin";`.

  # The IP address that each host has now. For configuration of a single host, add files: `alpha.modules = [ ./alpha.nix ];`.
  # A witness only votes, so it can be a small VM or an aarch64 board: `gamma.witness = true;`.
  hosts = {
    alpha.address = "";
    beta.address = "";
    gamma.address = "";
  };

  # Whether VMs can also be on the hosts' LAN, through a bridge. Rented servers usually do not allow that.
  bridge = false;
}
