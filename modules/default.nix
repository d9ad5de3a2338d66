# The NixOS module `services.blixard`. This file only imports its parts.
{
  # Sorted by file name, not by directory. The order determines how list options are merged.
  imports = [
    ./host/adopted.nix
    ./host/agent.nix
    ./cluster/assertions.nix
    ./host/backups.nix
    ./host/bridges.nix
    ./host/directory-shares.nix
    ./host/disabled.nix
    ./host/firewall.nix
    ./cluster/images.nix
    ./host/interface-names.nix
    ./host/macvtap.nix
    ./cluster/manifest.nix
    ./cluster/networks.nix
    ./host/package.nix
    ./host/pinned.nix
    ./host/relay.nix
    ./cluster/migration.nix
    ./cluster/replication.nix
    ./cluster/scheduling.nix
    ./host/runners.nix
    ./host/secret.nix
    ./host/settings.nix
    ./cluster/shared-storage.nix
    ./host/shared-storage.nix
    ./host/store-share.nix
    ./cluster/tasks.nix
    ./host/units.nix
    ./host/vm-files.nix
    ./cluster/vms.nix
    ./cluster/warnings.nix
    ./monitoring/notifications.nix
    ./monitoring/watching.nix
  ];
}
