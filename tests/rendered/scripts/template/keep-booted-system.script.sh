mkdir -p /nix/var/nix/profiles/system-profiles
nix-env --profile /nix/var/nix/profiles/system-profiles/booted --set "$(readlink -e /run/booted-system)"
nix-env --profile /nix/var/nix/profiles/system-profiles/booted --delete-generations old
