# Saves small files of a guest on a disk that its host reads, and restores them: `sh saved-files.sh save|restore PATH...`.
#
# The disk begins with a line: its kind, a sequence number, the length of the archive after the first 4096 bytes, and its SHA-256.
# The archive is a gzipped tar file. Its optional member run/blixard-files/deleted lists the names that the guest has deleted,
# because the guest's system may provide them again at each boot. Older releases extract that list and ignore it.
set -eu
kind=blixard-files most=28672
work=/run/blixard-files
# The number of deleted names that are remembered in addition to those that the system provided at boot.
most_recent=32
newline='
'
# GNU tar would interpret backslashes in names.
export LC_ALL=C TAR_OPTIONS=--no-unquote
mkdir -p -m 700 "$work"

fail() {
  printf '%s\nhint: %s\n' "$1" "$2" >&2
  exit 1
}

# Prints the real names of a path and of each link that it leads through, whether or not they exist. The store belongs to the
# system, and is left out.
follow() {
  name=$1 hops=0
  while [ $((hops += 1)) -le 40 ]; do
    parent=$(dirname "$name") base=$(basename "$name")
    parent=$(realpath "$parent" 2>/dev/null) || parent=$(dirname "$name")
    name=${parent%/}/$base
    [ -L "$name" ] || [ ! -e "$name" ] || name=$(realpath "$name")
    case $name in
    /nix/store/*) break ;;
    *"$newline"*)
      echo "skipping a path whose name contains a newline" >&2
      break
      ;;
    esac
    printf '%s\n' "$name"
    [ -L "$name" ] || break
    name=$(readlink "$name")
    case $name in /*) ;; *) name=${parent%/}/$name ;; esac
  done
}

# Prints the names to save for these paths. A link inside a directory is not followed, because a service could point it at any
# file. The exception is systemd's link to the directory of a service with DynamicUser.
roots() {
  for path; do follow "$path"; done >"$work/listed"
  cat "$work/listed"
  walk -type l <"$work/listed" | while IFS= read -r link; do
    case $link in /var/lib/* | /var/cache/* | /var/log/*) ;; *) continue ;; esac
    rest=${link#/var/*/}
    private=${link%"$rest"}private/$rest
    [ "$(realpath "$link" 2>/dev/null)" != "$private" ] || printf '%s\n' "$private"
  done
}

exists() { [ -e "$1" ] || [ -L "$1" ]; }

# Prints what exists at or below the names on standard input, and passes the given tests of find.
walk() {
  while IFS= read -r root; do
    ! exists "$root" || find "$root" ! -path "*$newline*" "$@"
  done
}

# Prints the lines of standard input that are not in this file. The empty line is for BusyBox, which requires a pattern.
# Each file has patterns of its own, because the commands of a pipeline run at the same time.
except() {
  { echo && cat "$1"; } >"$1.patterns"
  grep -v -x -F -f "$1.patterns" || [ $? = 1 ]
}

# Prints the names on standard input that are at or below a name in $work/roots.
within_roots() {
  while IFS= read -r name; do
    while IFS= read -r root; do
      case $name/ in "$root"/*) printf '%s\n' "$name" && break ;; esac
    done <"$work/roots"
  done
}

# Updates the list of deleted names, newest first. Only names that this guest has had are listed, so a file that a later system
# adds is never deleted.
list_deleted() {
  walk <"$work/roots" | sort -u >"$work/present"
  touch "$work/provided" "$work/seen" "$work/deleted"
  cat "$work/seen" "$work/deleted" | except "$work/present" | except "$work/provided" | within_roots >"$work/recent"
  {
    head -n "$most_recent" "$work/recent"
    except "$work/present" <"$work/provided" | within_roots
  } >"$work/deleted"
  mv "$work/present" "$work/seen"
  # With a constant time, an unchanged list leaves the archive unchanged.
  touch -t 200001010000 "$work/deleted"
}

# Deletes the listed names, children first. Keeps a directory that has other contents, and never passes through a link.
apply_deleted() {
  sort -r "$work/deleted" | while IFS= read -r name; do
    parent=$(dirname "$name")
    exists "$name" && [ "$(realpath "$parent")" = "$parent" ] || continue
    if [ -d "$name" ] && [ ! -L "$name" ]; then rmdir "$name" 2>/dev/null || :; else rm -f "$name"; fi
  done
}

restore() {
  # The file exists only after a complete restore, and holds the checksum of the last save.
  rm -f "$work/content"
  [ -e "$work/provided" ] || roots "$@" | walk | sort -u >"$work/provided"
  if [ "$length" != 0 ] && ! [ "$length" -gt "$most" ]; then
    dd if="$disk" bs=4096 skip=1 2>/dev/null | head -c "$length" >"$work/archive"
    [ "$(sha256sum <"$work/archive")" = "$sum  -" ] ||
      fail "cannot restore the saved files: the archive is damaged" "restart the VM to get the cluster's copy"
    tar -x -z -O -f "$work/archive" "${work#/}/deleted" >"$work/deleted" 2>/dev/null || :
    apply_deleted
    # tar would create these readable for all, and systemd then refuses to start services with DynamicUser.
    mkdir -p -m 700 /var/lib/private /var/cache/private /var/log/private
    tar -x -z -p -f "$work/archive" -C /
  fi
  roots "$@" | walk | sort -u >"$work/seen"
  : >"$work/content"
}

save() {
  [ -e "$work/content" ] || [ "$length" = 0 ] ||
    fail "cannot save files: the previous save has not been restored, and would be lost" \
      "run \`systemctl restart blixard-saved-files\`, or \`touch $work/content\` to discard the previous save"
  roots "$@" | sort -u >"$work/roots"
  list_deleted
  set --
  while IFS= read -r root; do
    ! exists "$root" || set -- "$@" "${root#/}"
  done <"$work/roots"
  [ $# -gt 0 ] || [ -s "$work/deleted" ] || [ "$length" != 0 ] || exit 0
  # tar refuses to create an empty archive.
  [ $# -gt 0 ] && [ ! -s "$work/deleted" ] || set -- "$@" "${work#/}/deleted"
  tar -c -f "$work/files" -C / -- "$@"
  content=$(sha256sum <"$work/files")
  [ "$content" != "$(cat "$work/content" 2>/dev/null)" ] || exit 0
  gzip -c <"$work/files" >"$work/archive"
  rm "$work/files"
  length=$(wc -c <"$work/archive")
  [ "$length" -gt "$most" ] || dd if="$work/archive" of="$disk" bs=4096 seek=1 conv=notrunc,fsync 2>/dev/null
  # The header is written last, so that the host never accepts a partial archive.
  sum=$(sha256sum <"$work/archive")
  printf '%-4095s\n' "$kind $((number + 1)) $length ${sum%% *}" | dd of="$disk" bs=4096 conv=notrunc,fsync 2>/dev/null
  echo "$content" >"$work/content"
  [ "$length" -le "$most" ] ||
    fail "cannot save files: they have $length bytes when packed, and the limit is $most" "list fewer files, or use a volume"
}

disk=
for one in /sys/block/vd*; do
  one=/dev/${one##*/}
  line=$(head -c 200 "$one" 2>/dev/null | tr -d '\0' | head -n 1)
  case "$line" in "$kind "*) disk=$one && break ;; esac
done
[ -n "$disk" ] || exit 0
read -r _ number length sum <<END
$line
END

case $1 in restore | save) "$@" ;; esac
