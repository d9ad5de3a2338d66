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
    # The agent keeps a replaced runner for as long as it needs that.
    for link in "$directory"/*; do
      [ "$link" = "$amendment" ] || grep -qF "\"$(readlink "$link")\"" "$1" || rm "$link"
    done
    systemctl try-reload-or-restart blixard.service
    ;;
  forget)
    if [ -e "$1" ] && ! cmp -s "$1" "$system"; then rm -f "$(amendment_of "$1")"; fi
    ;;
  undo)
    if [ -e "$directory" ]; then rm -r "$directory" && sync "${directory%/*}"; fi
    systemctl try-reload-or-restart blixard.service
    ;;
esac
