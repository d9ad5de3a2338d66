# shellcheck shell=sh
# A host's deployment lock, which is a lease. Fails with the reason if OWNER cannot have it.
# Usage: acquire|renew|release FILE LEASE_SECONDS OWNER DESCRIPTION
action=$1 file=$2 lease=$3 owner=$4 description=$5

umask 077
exec 9>> "$file"
flock 9
# Unlike the clock, the uptime does not jump.
IFS=. read -r now _ < /proc/uptime
read -r holder expiry holder_description < "$file" || holder=

if [ "$holder" != "$owner" ]; then
  if [ "$action" != acquire ]; then
    echo "the host has rebooted, or another deployment has taken over" >&2
    exit 1
  elif [ -n "$holder" ] && [ "$now" -lt "$expiry" ]; then
    echo "another deployment is running, by $holder_description" >&2
    exit 1
  fi
fi
if [ "$action" = release ]; then
  : > "$file"
else
  printf '%s %s %s\n' "$owner" "$((now + lease))" "$description" > "$file"
fi
