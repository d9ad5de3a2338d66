# Turns a scenario's host declarations into NixOS modules with `services.blixard` on one test network.
#
# The same declaration is used for NixOS tests, where VMs are microvm.nix guests, and for the rendered files, where
# runners are placeholders. `carry` implements the difference.
{
  lib,
  # cluster's `vms`, `networks` and `settings` → the services.blixard options that declare them on a host
  carry,
}:
{
  # <name> = module, which is merged into that host's.
  hosts,
  # <name> = { replicas ? 1; … }: other attributes are passed to services.blixard.vms.
  # With `fromTemplate = true`, they apply only to the rig, and NixOS runs the VM of hosts/web.nix.
  vms ? { },
  # services.blixard.networks
  networks ? { },
  # services.blixard.cluster
  settings ? { },
  # The hosts in cluster.servers.
  servers ? lib.attrNames hosts,
}:
let
  names = lib.attrNames hosts;
  # As the NixOS test driver numbers them: alphabetically, from 1.
  address = name: "192.168.1.${toString (1 + lib.lists.findFirstIndex (n: n == name) null names)}";
in
lib.mapAttrs (name: host: {
  imports = [ host ];
  networking.hostName = name;
  # World-readable in the store, which is acceptable only in a test.
  environment.etc."blixard/cluster-secret".text = "a secret that every host of this test knows\n";
  services.blixard = carry { inherit networks vms settings; } // {
    enable = true;
    clusterSecretFile = lib.mkDefault "/etc/blixard/cluster-secret";
    settings = {
      node.listen = lib.mkDefault "0.0.0.0:7420";
      node.address = lib.mkIf (!lib.elem name servers) "${address name}:7420";
      cluster.servers = lib.mkDefault (map (server: "${server}@${address server}:7420") servers);
      resources = {
        cpus = lib.mkDefault 2;
        memory_mib = lib.mkDefault 2048;
        disk_mib = lib.mkDefault 4096;
      };
      # Test hosts are virtual, have no watchdog device, and are paused only by tests that do so explicitly.
      fence.allow_virtual_hosts = true;
      fence.watchdog = "none";
      vms.bridge = "br0";
    };
  };
}) hosts
