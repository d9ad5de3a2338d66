# The default readiness check of a guest: `bash ready.sh [PATTERN...]`. Units that match a pattern are ignored.
#
# Exit status: 0 if the guest is ready, 75 while it boots, 78 if a unit that default.target depends on is broken.
set -euo pipefail -o noglob
booting=75 broken=78
ignored=("$@")
# A service counts as crash-looping until it has run for this long after an automatic restart.
stable_seconds=10

if ! systemctl is-active --quiet default.target; then
  waiting=
  while read -r _ unit _ state; do
    [ "$state" != running ] || waiting+=" $unit"
  done < <(systemctl list-jobs --no-legend --full)
  echo "the guest is booting${waiting:+, waiting for$waiting}" >&2
  exit $booting
fi

# Whether a failure of the unit affects readiness. Timer jobs and units started by hand do not.
is_essential() {
  local unit=$1 triggers=$2 type=$3 pattern dependents target
  for pattern in "${ignored[@]}"; do
    # shellcheck disable=SC2053
    [[ $unit != $pattern ]] || return 1
  done
  [[ $type != oneshot || $triggers != *.timer* ]] || return 1
  target=$(systemctl show --value --property Id default.target) || exit
  dependents=$(systemctl list-dependencies --reverse --all --plain --full -- "$unit") || exit
  [[ $dependents$'\n' == *" $target"$'\n'* ]]
}

# A crash-looping service is running most of the time. Restarts count only while the system is new, so that a single crash
# weeks later does not affect readiness.
states=failed,auto-restart
[ -z "$(find /run/current-system -maxdepth 0 -mmin -10 2>/dev/null)" ] || states+=,running
listed=$(systemctl list-units --state "$states" --no-legend --plain --full)
units=()
while read -r unit _; do
  [ -z "$unit" ] || units+=("$unit")
done <<<"$listed"
[ ${#units[@]} -gt 0 ] || exit 0

properties=Id,Type,ActiveState,SubState,Result,NRestarts,ExecMainStartTimestampMonotonic,TriggeredBy
shown=$(systemctl show --property "$properties" -- "${units[@]}")
IFS=. read -r uptime _ </proc/uptime
faults=
declare -A of=()
# An empty line follows the properties of each unit.
while IFS='=' read -r key value; do
  if [ -n "$key" ]; then
    of[$key]=$value
    continue
  fi
  fault=
  if [ "${of[ActiveState]}" = failed ]; then
    fault="failed"
  elif [ "${of[SubState]}" = auto-restart ]; then
    [ "${of[Result]}" = success ] || fault="is in a crash loop"
  elif ((${of[NRestarts]-0} > 0 && uptime - ${of[ExecMainStartTimestampMonotonic]-0} / 1000000 < stable_seconds)); then
    fault="is in a crash loop"
  fi
  if [ -n "$fault" ] && is_essential "${of[Id]}" "${of[TriggeredBy]-}" "${of[Type]-}"; then
    faults+="${faults:+, }${of[Id]} $fault"
  fi
  of=()
done <<<"$shown"$'\n'

[ -n "$faults" ] || exit 0
echo "$faults (fix the unit, or add it to blixard.ignoredUnits)" >&2
exit $broken
