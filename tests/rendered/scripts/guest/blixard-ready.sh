#!/nix/store/bash/bin/bash
exec /nix/store/bash/bin/bash /nix/store/ready.sh '*getty@*.service'
