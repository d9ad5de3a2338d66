nix-env --profile /nix/var/nix/profiles/system --delete-generations +5
