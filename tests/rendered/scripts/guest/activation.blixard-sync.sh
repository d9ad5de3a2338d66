/nix/store/coreutils/bin/sync
