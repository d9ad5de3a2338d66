# The NixOS module `services.blixard`. Every file holds one noun; this one only lists them.
{
  imports = [
    ./agent.nix
    ./assertions.nix
    ./backups.nix
    ./bridges.nix
    ./disabled.nix
    ./firewall.nix
    ./interface-names.nix
    ./macvtap.nix
    ./manifest.nix
    ./networks.nix
    ./package.nix
    ./pinned.nix
    ./runners.nix
    ./secret.nix
    ./settings.nix
    ./store-share.nix
    ./tasks.nix
    ./units.nix
    ./vm-files.nix
    ./vms.nix
    ./warnings.nix
    ./watching.nix
  ];
}
