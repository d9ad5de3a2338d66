/nix/store/coreutils/bin/env PATH=/nix/store/systemd/bin:/nix/store/coreutils/bin:/nix/store/gnused/bin /nix/store/bash/bin/bash /nix/store/switch-check.sh 0.5.0 11 "${1-}" "${2-}"
