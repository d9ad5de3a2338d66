# Sourced by tests/all and each of its jobs, after needs.sh: how checks are queued and run, and how results are reported.

target=${CARGO_TARGET_DIR:-$PWD/target}
tab=$(printf '\t')
# If set, the name of the only check to run.
only=

# Starts a run, with no results and an empty queue.
begin() {
  scratch=$(mktemp -d)
  trap 'rm -rf "$scratch"' EXIT
  results=$scratch/results
  queue=$scratch/queue
  touch "$results" "$queue"
  as_owner mkdir -p "$target/test-logs"
  started=$(date +%s)
}

# report LINE: prints a result and records it for the summary.
report() { printf '%s\n' "$1" | tee -a "$results"; }

# job PREREQUISITE NAME COMMAND...: prints a job for run_jobs. The command sees only exported variables.
job() (
  printf '%s\t' "$2" "$1" "$here/queue/job"
  shift 2
  IFS=$tab
  printf '%s\n' "$*"
)

# Runs the jobs on standard input and reports each. Fails if one of them fails.
run_jobs() {
  python3 -B "$here/queue/run_jobs.py" "$target/test-logs" "$results" && return
  grep -q '^FAILED ' "$results" || report "FAILED  the queue exited before running all jobs"
  return 1
}

# step NAME COMMAND...: runs one job now.
step() { job "" "$@" | run_jobs; }

# check NAME COMMAND...: runs one job now, unless another check was selected.
check() {
  [ "${only:-$1}" = "$1" ] || return 0
  step "$@"
}

# enqueue NAME COMMAND...: adds a job for run_queue. tests/rig/suite/weights.py has its weight.
enqueue() { enqueue_after "" "$@"; }

# enqueue_after PREREQUISITE NAME COMMAND...
enqueue_after() { job "$@" >>"$queue"; }

run_queue() { run_jobs <"$queue"; }

skip() { [ -n "$only" ] || report "skipped $1: $2"; }

# record_time NAME SINCE: prints the time of a phase, and records it for the summary.
record_time() {
  seconds=$(($(date +%s) - $2))
  report "$(printf 'time    %2d:%02d  %s' $((seconds / 60)) $((seconds % 60)) "$1")"
}

# phase NAME COMMAND...: runs the command, and reports its time.
phase() {
  phase_name=$1
  phase_began=$(date +%s)
  shift
  "$@"
  phase_status=$?
  record_time "$phase_name" "$phase_began"
  return "$phase_status"
}

# Prints the summary, and fails if any check has failed.
summarise() {
  count() { grep -c "^$1 " "$results"; }
  record_time total "$started" >/dev/null
  echo
  for kind in time skipped; do grep "^$kind " "$results"; done
  # A viewer of CI logs may show only their end, so each scenario's cause is repeated here.
  grep -E '^FAILED |^ {10}(at |[A-Za-z]*(Error|Failure): )' "$results"
  grep '^repeat ' "$results"
  echo "$(count ok) passed, $(count FAILED) failed, $(count skipped) skipped"
  [ "$(count FAILED)" = 0 ]
}
