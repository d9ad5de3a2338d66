# Saves small files of a guest on a disk that its host reads, and puts them back: `sh saved-files.sh restore`, or `save PATH...`.
#
# The disk begins with a line: its kind, a number that grows, the length of the archive behind the first 4096 bytes, and its SHA-256.
set -eu
kind=blixard-files most=28672
work=/run/blixard-files
mkdir -p -m 700 "$work"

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

case $1 in
restore)
  [ "$length" -gt 0 ] && [ "$length" -le "$most" ] || exit 0
  dd if="$disk" bs=4096 skip=1 2>/dev/null | head -c "$length" >"$work/archive"
  if [ "$(sha256sum <"$work/archive")" != "$sum  -" ]; then
    echo "the saved files are damaged, and aren't put back" >&2
    exit 1
  fi
  tar -x -z -p -f "$work/archive" -C /
  ;;
save)
  shift
  for path; do
    shift
    [ ! -e "$path" ] || set -- "$@" "${path#/}"
  done
  [ $# -gt 0 ] || exit 0
  tar -c -f "$work/files" -C / "$@"
  content=$(sha256sum <"$work/files")
  [ "$content" != "$(cat "$work/content" 2>/dev/null)" ] || exit 0
  gzip -c <"$work/files" >"$work/archive"
  rm "$work/files"
  length=$(wc -c <"$work/archive")
  [ "$length" -gt "$most" ] || dd if="$work/archive" of="$disk" bs=4096 seek=1 conv=notrunc,fsync 2>/dev/null
  # Last, so that the host never takes a half for the whole.
  sum=$(sha256sum <"$work/archive")
  printf '%-4095s\n' "$kind $((number + 1)) $length ${sum%% *}" | dd of="$disk" bs=4096 conv=notrunc,fsync 2>/dev/null
  echo "$content" >"$work/content"
  if [ "$length" -gt "$most" ]; then
    echo "the files to save have $length bytes, and may have $most: nothing is saved" >&2
    exit 1
  fi
  ;;
esac
