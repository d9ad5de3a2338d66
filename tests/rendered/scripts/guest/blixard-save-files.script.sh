/nix/store/bash/bin/bash /nix/store/saved-files.sh save /etc/key
