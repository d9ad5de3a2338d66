#!/nix/store/bash/bin/bash
set -a
source /run/secrets/restic.env
RESTIC_CACHE_DIR=/var/cache/blixard-restic
RESTIC_PASSWORD_FILE=/run/secrets/restic
RESTIC_REPOSITORY=/srv/restic
exec /nix/store/restic/bin/restic "$@"
