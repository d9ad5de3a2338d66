# shellcheck shell=sh
# The host's side of store_images.py. DIRECTORY belongs to one copy, and each link in it is a GC root.
# Usage: expect DIRECTORY IMAGE... | basis DIRECTORY IMAGE REFERRER BYTES | import DIRECTORY IMAGE NARINFO | close DIRECTORY
action=$1 directory=$2 cache=$2/cache
shift 2

fail() { echo "$1" >&2; exit 1; }

# Prints the path on standard input that was added last. All files in the store have the same modification time.
newest() { xargs -r ls -dtc | sed -n 1p; }

# Prints the valid images that have the name $name.
all_images() {
  for path in "$store"/*-"$name"; do
    if nix-store --check-validity "$path" 2> /dev/null; then echo "$path"; fi
  done
}

# Prints those of the same VM.
own_images() {
  for path in "$store"/*-"$referrer"; do
    nix-store --query --references "$path" 2> /dev/null || true
  done | grep -F -- "-$name"
}

case $action in
  expect)
    mkdir -p "$directory"
    # A killed deployment leaves its directory. A recent one may be in use, because a dry run has no lock.
    find "${directory%/*}" -ignore_readdir_race -mindepth 1 -maxdepth 1 -mtime +0 -exec rm -rf {} +
    ln -s "$@" "$directory"
    nix-store --check-validity --print-invalid "$@"
    ;;
  basis)
    store=${1%/*} file=${1##*/} referrer=$2 bytes=$3
    name=${file#*-}
    basis=$(own_images | newest)
    # Another guest's image has many of the same packages.
    [ -n "$basis" ] || basis=$(all_images | newest)
    [ -n "$basis" ] || exit 0

    command -v rsync > /dev/null || fail "rsync is not installed; add pkgs.rsync to the host's environment.systemPackages"
    # During the import, the image exists twice.
    free=$(($(stat --file-system --format '%a * %S' "$directory")))
    [ "$free" -gt $((2 * bytes)) ] || fail "the free disk space is less than twice the image's size"
    mkdir "$cache"
    echo "$basis"
    ;;
  import)
    trap 'rm -rf "$cache"' EXIT
    file=${1##*/}
    printf '%s\n' "$2" > "$cache/${file%%-*}.narinfo"
    # Unlike `nix-store --import`, this checks the hash, and does not read the archive into memory.
    nix copy --extra-experimental-features nix-command --quiet --no-check-sigs --from "file://$cache" "$1"
    ;;
  close)
    rm -rf "$directory"
    ;;
esac
