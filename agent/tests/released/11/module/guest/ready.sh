# The default readiness check of a guest: `bash ready.sh [PATTERN...]`. Units that match a pattern are ignored.
#
# Exit status: 0 if the guest is ready, 75 while it or a service starts, 78 if a unit that default.target depends on is broken.
# With BLIXARD_LIST_UNITS=1, it also prints `broken UNIT` or `starting UNIT` for each unit that keeps the guest from being ready.
set -euo pipefail -o noglob
starting_status=75 broken_status=78
ignored=("$@")
# A service counts as crash-looping until it has run for this long after an automatic restart.
stable_seconds=10
# A service whose start keeps failing counts as crash-looping from this many restarts.
loop_restarts=3
# The MESSAGE_IDs with which systemd logs how a run of a unit has ended.
unit_failed=d9b373ed55a64feb8242e02dbe79a49c unit_succeeded=7ad2d189f7e94e70a38c781354912448
properties=Id,Type,LoadState,ActiveState,SubState,Result,NRestarts,TriggeredBy,Job,Conflicts,ConflictedBy,AssertResult
properties+=,ActiveEnterTimestampMonotonic,ExecMainStartTimestampMonotonic,ConditionTimestampMonotonic,AssertTimestampMonotonic
# The properties of the unit that the functions examine.
declare -A of=()

is_needed_by_default_target() {
  local target dependents
  target=$(systemctl show --value --property Id default.target) || exit
  dependents=$(systemctl list-dependencies --reverse --all --plain --full -- "$1") || exit
  [[ $dependents$'\n' == *" $target"$'\n'* ]]
}

has_been_active() {
  ((${of[ActiveEnterTimestampMonotonic]-0} > 0))
}

# Whether the unit affects readiness. Timer jobs and units started by hand do not.
is_essential() {
  local unit=${of[Id]} triggers=${of[TriggeredBy]-} pattern trigger
  for pattern in "${ignored[@]}"; do
    # shellcheck disable=SC2053
    [[ $unit != $pattern ]] || return 1
  done
  [[ ${of[Type]-} != oneshot || $triggers != *.timer* ]] || return 1
  ! is_needed_by_default_target "$unit" || return 0

  # The next connection restarts a socket's service that has worked before, but an unready guest may get none.
  [ "${of[ActiveState]}" != failed ] || ! has_been_active || return 1
  [[ ${of[Type]-} != oneshot && $unit != *@* ]] || return 1
  for trigger in $triggers; do
    [[ $trigger != *.socket ]] || ! is_needed_by_default_target "$trigger" || return 0
  done
  return 1
}

# Prints a field of the messages about the unit's last runs. systemd resets a unit's result when it starts again.
last_runs() {
  local count=$1 field=$2
  journalctl --boot --lines="$count" --output=export --output-fields=MESSAGE_ID \
    _PID=1 "UNIT=${of[Id]}" MESSAGE_ID=$unit_failed MESSAGE_ID=$unit_succeeded 2>/dev/null |
    while IFS='=' read -r key value; do [ "$key" != "$field" ] || echo "$value"; done
}

# Whether the service's current attempt has lasted much longer than the previous one, and so may succeed.
has_got_further() {
  local ends
  mapfile -t ends < <(last_runs 2 __MONOTONIC_TIMESTAMP)
  [ ${#ends[@]} = 2 ] && ((uptime - ends[1] / 1000000 > 2 * (ends[1] - ends[0]) / 1000000 + stable_seconds))
}

# Like `fault`, for a service that is starting, or is being stopped after an attempt.
fault_of_start() {
  local last=
  ((of[NRestarts] == 0)) || last=$(last_runs 1 MESSAGE_ID)

  # systemd also restarts a service that has succeeded.
  if [ "$last" = $unit_succeeded ] || { [ -z "$last" ] && has_been_active; }; then
    return
  elif ((of[NRestarts] >= loop_restarts)) && ! has_got_further; then
    echo looping
  elif ((of[NRestarts] > 0)) || [[ ${of[Result]} != success || ${of[Type]} != oneshot && ${of[TriggeredBy]-} != *.socket* ]]; then
    echo starting
  fi
}

# Whether systemd has refused to start an inactive service: for a bad setting, an assertion, a dependency or an ordering cycle.
was_refused() {
  [[ ${of[LoadState]} != @(bad-setting|error) ]] || return 0
  [[ ${of[LoadState]} == loaded && "${of[Conflicts]-} ${of[ConflictedBy]-}" != *.service* ]] || return 1
  # Every attempt begins with the conditions.
  ((of[ConditionTimestampMonotonic] == 0)) || { ((of[AssertTimestampMonotonic] > 0)) && [ "${of[AssertResult]}" = no ]; }
}

# Prints `failed`, `refused`, `looping` or `starting`, unless the unit is fine.
fault() {
  if [ "${of[ActiveState]}" = failed ]; then
    echo failed
  elif [[ ${of[Id]} != *.service ]]; then
    return
  elif [[ ${of[ActiveState]} == inactive && -z ${of[Job]-} ]]; then
    ! was_refused || echo refused
  elif [[ ${of[SubState]} == auto-restart* ]]; then
    [ "${of[Result]}" = success ] || echo looping
  elif [ "${of[ActiveState]}" != active ]; then
    fault_of_start
  elif ((of[NRestarts] > 0 && uptime - of[ExecMainStartTimestampMonotonic] / 1000000 < stable_seconds)); then
    echo looping
  fi
}

is_among() {
  local unit=$1
  shift
  [[ " $* " == *" $unit "* ]]
}

# Prints the units that default.target starts, directly or through other targets. Those of the early boot depend on the machine.
wanted_units() {
  local targets=(default.target) seen=(basic.target sysinit.target getty.target) unit names
  while [ ${#targets[@]} -gt 0 ]; do
    names=$(systemctl show --value --property Wants,Requires -- "${targets[@]}")
    targets=()
    for unit in $names; do
      # systemctl quotes a name that has a backslash.
      [[ $unit != \"* ]] || { unit=${unit//\"/} && unit=${unit//\\\\/\\}; }
      echo "$unit"
      [[ $unit != *.target ]] || is_among "$unit" "${seen[@]}" || targets+=("$unit") seen+=("$unit")
    done
  done
}

list() {
  local state=$1 unit
  shift
  [ -z "${BLIXARD_LIST_UNITS-}" ] || for unit; do echo "$state $unit"; done
}

is_booting=false
systemctl is-active --quiet default.target || is_booting=true

# default.target does not wait for a unit that is ordered after it. It continues as soon as the attempt of a service has failed.
units=() awaited=()
jobs=$(systemctl list-jobs --no-legend --full)
while read -r _ unit type state; do
  if ! $is_booting && [ "$type" = start ]; then
    units+=("$unit")
  elif $is_booting && [ "$state" = running ]; then
    awaited+=("$unit")
  fi
done <<<"$jobs"

# A crash-looping service is running most of the time. That counts only while the system is new, so that a single crash weeks
# later does not affect readiness.
states=failed,activating,deactivating
$is_booting || [ -z "$(find /run/current-system -maxdepth 0 -mmin -10 2>/dev/null)" ] || states+=,running
wanted=()
$is_booting || mapfile -t wanted < <(wanted_units)
listed=$(systemctl list-units --state "$states,inactive" --no-legend --plain --full)
while read -r unit _ state _; do
  [ "$state" != inactive ] || is_among "$unit" "${wanted[@]}" || continue
  [ -z "$unit" ] || is_among "$unit" "${units[@]}" || units+=("$unit")
done <<<"$listed"

shown=
[ ${#units[@]} = 0 ] || shown=$(systemctl show --property "$properties" -- "${units[@]}")$'\n'
IFS=. read -r uptime _ </proc/uptime
failed=() refused=() looping=() starting=()
# An empty line follows the properties of each unit.
while IFS='=' read -r key value; do
  if [ -n "$key" ]; then
    of[$key]=$value
  elif [ ${#of[@]} -gt 0 ]; then
    case $(fault) in
      failed) ! is_essential || failed+=("${of[Id]}") ;;
      refused) ! is_essential || refused+=("${of[Id]}") ;;
      looping) ! is_essential || looping+=("${of[Id]}") ;;
      starting) $is_booting || ! is_essential || starting+=("${of[Id]}") ;;
    esac
    of=()
  fi
done <<<"$shown"

# Several crash loops overlap, and keep the boot from ever ending. But a service may restart until the units that it needs are up.
if $is_booting && [ ${#looping[@]} -gt 0 ]; then
  is_booting=false
  for unit in "${awaited[@]}"; do
    is_among "$unit" "${looping[@]}" || ! is_needed_by_default_target "$unit" || is_booting=true
  done
  ! $is_booting || looping=()
fi

faults=
for unit in "${failed[@]}"; do faults+="${faults:+, }$unit failed"; done
for unit in "${refused[@]}"; do faults+="${faults:+, }$unit was not started"; done
for unit in "${looping[@]}"; do faults+="${faults:+, }$unit is in a crash loop"; done
for unit in "${starting[@]}"; do faults+="${faults:+, }$unit is starting"; done
broken=("${failed[@]}" "${refused[@]}" "${looping[@]}")
list broken "${broken[@]}"

if $is_booting; then
  list starting "${awaited[@]}"
  echo "the guest is booting${awaited[*]:+, waiting for ${awaited[*]}}${faults:+; $faults}" >&2
  exit $starting_status
fi
list starting "${starting[@]}"
[ -n "$faults" ] || exit 0
echo "$faults" >&2
[ ${#broken[@]} -gt 0 ] || exit $starting_status
exit $broken_status
