/nix/store/bash/bin/bash /nix/store/saved-files.sh restore /etc/key
