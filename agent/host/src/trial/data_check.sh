# Finds out whether the guest that runs this script has migrated the data of a directory that it no longer uses. The arguments are
# that directory, or "" if the guest cannot see it, and the directories that have replaced it.
#
# Prints "migrated", or else what the new directories have: "earlier" files than this boot, only "fresh" ones, or they are "empty".
set -eu
old=$1
shift
booted=$(sed -n 's/^btime //p' /proc/stat)
# The clock of the previous boot may have been a second or two ahead.
before=@$((booted - 1)) since=@$((booted + 3)) now=@$(($(date +%s) + 1))

migrated() {
  echo migrated
  exit
}

# Succeeds if a directory has an entry that matches the further arguments of find.
has() {
  directory=$1
  shift
  [ -d "$directory" ] || return 1
  found=$(find -H "$directory" -mindepth 1 "$@" -print -quit) || exit
  [ -n "$found" ]
}

# What was moved, linked or copied keeps its modification time, but not its change time. Files from the Nix store have the time 1.
state=empty
for new; do
  ! has "$new" -newermt @1 ! -newermt "$before" -newerct "@$booted" || migrated
  if has "$new" -type f -size +0 -newermt @1 ! -newermt "$before"; then
    state=earlier
  elif [ $state = empty ] && has "$new" -type f -size +0; then
    state=fresh
  fi
done

# A new directory may be within the old one.
for new; do
  shift
  case $new in "$old"/*) set -- "$@" ! -path "$new/*" ;; esac
done

# Succeeds if this boot has read or changed a file that matches the arguments of find.
is_used() {
  ! has "$@" -type f \( -newermt "$since" ! -newermt "$now" -o -newerat "$since" ! -newerat "$now" \) || return 0
  # Most reads do not change a file's access time, but the page cache was empty at boot.
  command -v fincore > /dev/null || exit
  find -H "$@" -type f -exec fincore --raw --noheadings --output PAGES {} + | grep -q '^[1-9]'
}

if [ -n "$old" ]; then
  has "$old" -type f -size +0 "$@" || migrated

  # Any other migration uses old files. A script may also just read a small one, such as PG_VERSION.
  ! has "$old" -type f -size +4k "$@" || set -- "$@" -size +4k
  ! is_used "$old" "$@" || migrated

  # Or it restores a dump that is next to them.
  parent=$(dirname "$old")
  case $parent in / | /var | /var/lib) ;; *) ! is_used "$parent" -maxdepth 1 -size +4k ! -newermt "@$booted" || migrated ;; esac
fi
echo $state
