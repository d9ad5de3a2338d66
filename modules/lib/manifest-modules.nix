# The modules from which a manifest is evaluated. Their options are the cluster options.
[
  ../cluster/assertions.nix
  ../cluster/conflicts.nix
  ../cluster/firewalls.nix
  ../cluster/images.nix
  ../cluster/manifest.nix
  ../cluster/migration.nix
  ../cluster/networks.nix
  ../cluster/private-networks.nix
  ../cluster/replication.nix
  ../cluster/scheduling.nix
  ../cluster/services.nix
  ../cluster/shared-storage.nix
  ../cluster/vms.nix
  ../cluster/warnings.nix
]
