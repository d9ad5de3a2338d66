# shellcheck shell=sh
# The manifest that this host declares: that of its system, unless `deploy --vm` has amended it.
# Each link in the directory is a GC root. agent/daemon/src/amendment.rs reads the amendment.
# Usage: path [SYSTEM_MANIFEST] | store JSON | keep PATH... | amend MANIFEST | forget SYSTEM_MANIFEST | undo
directory=/nix/var/nix/gcroots/blixard-amended
system=/etc/blixard/manifest.json
action=$1
shift

# An amendment is named after the manifest that it amends, so it does not apply to a system with another one.
amendment_of() { echo "$directory/$(sha256sum < "$1" | cut -d ' ' -f 1).json"; }

# Removes an amendment, and the agent's record of its last generation.
remove() { rm -f "$1" "${1%.json}.generation"; }

# Removes the GC roots that no amendment needs. Those of earlier generations count too, because a rollback returns to them.
# The agent keeps a replaced runner for as long as it needs that.
remove_unused_roots() {
  for link in "$directory"/*; do
    case $link in
      *.json | *.generation) ;;
      *) grep -qsF "\"$(readlink "$link")\"" "$directory"/*.json || rm -f "$link" ;;
    esac
  done
}

case $action in
  path)
    system=${1:-$system}
    if [ -e "$system" ] && [ -e "$(amendment_of "$system")" ]; then amendment_of "$system"; else echo "$system"; fi
    ;;
  store)
    temporary=$(mktemp -d)
    trap 'rm -r "$temporary"' EXIT
    printf %s "$1" > "$temporary/blixard-amended-manifest"
    nix-store --add "$temporary/blixard-amended-manifest"
    ;;
  keep)
    mkdir -p "$directory"
    for path; do ln -sfn "$path" "$directory/${path##*/}"; done
    ;;
  amend)
    amendment=$(amendment_of "$system")
    # Nix does not sync what it adds, and a power failure must not leave a manifest without its runners.
    sync -f "$1"
    ln -sfn "$1" "$directory/new"
    mv -T "$directory/new" "$amendment"
    sync "$directory"
    remove_unused_roots
    systemctl try-reload-or-restart blixard.service
    ;;
  forget)
    if [ -e "$1" ] && ! cmp -s "$1" "$system"; then remove "$(amendment_of "$1")"; fi
    ;;
  undo)
    if [ -e "$directory" ]; then
      [ ! -e "$system" ] || remove "$(amendment_of "$system")"
      sync "$directory"
      remove_unused_roots
      [ -n "$(ls "$directory")" ] || rmdir "$directory"
    fi
    systemctl try-reload-or-restart blixard.service
    ;;
esac
