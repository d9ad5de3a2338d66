set -eu
old="blixard-job $1"
shift
for disk in /dev/vd*; do
  if head -c ${#old} "$disk" | grep -qxF "$old"; then
    printf '%-511s\n' "blixard-job $*" | dd of="$disk" conv=notrunc,fsync status=none
    exit
  fi
done
echo "no disk is in the state \"$old\": the job has already run, or the runner lacks job-status.disk" >&2
exit 1
