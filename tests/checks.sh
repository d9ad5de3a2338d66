# Sourced by tests/quick, tests/all and each of their jobs, after needs.sh: the checks that they share, and how results are
# reported.

target=${CARGO_TARGET_DIR:-$PWD/target}
tab=$(printf '\t')
# The job that scenarios wait for, if it is queued.
extras="builds for the scenarios"
# Warnings fail the build only with this release, which CI uses: each new one adds lints.
pinned_rust=1.95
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
  printf '%s\t' "$2" "$1" "$here/lib/job"
  shift 2
  IFS=$tab
  printf '%s\n' "$*"
)

# Runs the jobs on standard input and reports each. Fails if one of them fails.
run_jobs() {
  python3 -B "$here/rig/jobs.py" "$target/test-logs" "$results" && return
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

# enqueue NAME COMMAND...: adds a job for run_queue. tests/rig/weights.py has its weight.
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
  for kind in time skipped FAILED repeat; do grep "^$kind " "$results"; done
  echo "$(count ok) passed, $(count FAILED) failed, $(count skipped) skipped"
  [ "$(count FAILED)" = 0 ]
}

has_component() {
  run_cargo "$1" --version >/dev/null 2>&1 ||
    { PATH="${HOME:-/root}/.cargo/bin:$PATH" rustup component add "$2" && run_cargo "$1" --version; } >/dev/null 2>&1
}

install_programs() (
  need_build
  need_rig
  need nix-instantiate=nix-bin ssh-keygen=openssh-client openssl=openssl git=git curl=curl bwrap=bubblewrap
  # For the tests of volumes.
  need qemu-img=qemu-utils mke2fs=e2fsprogs xz=xz-utils zstd=zstd bzip2=bzip2 lz4=lz4 strace=strace \
    mkfs.btrfs=btrfs-progs mkfs.xfs=xfsprogs
  # For the tests of the apps.
  need cpio=cpio
)

on_nix_files() { find . -name target -prune -o -name '*.nix' -exec "$@" {} +; }
parses() { on_nix_files nix-instantiate --parse >/dev/null; }

check_page_libraries() { install_page_libraries && python3 "$here/lib/check_vendor.py" "$page_libraries/node_modules"; }

# tsc finds the libraries' types only in a node_modules above the scripts, so it checks a copy.
check_page_types() {
  install_page_tools && install_page_libraries || return
  rm -rf "$page_libraries/ui" && cp -R agent/daemon/ui "$page_libraries/ui" && "$page_tools/tsc" --project "$page_libraries/ui"
}

# The checks that need no build.
static_checks() {
  if has_component fmt rustfmt; then
    check "formatting of Rust" run_cargo fmt --all --check
    for workspace in history/checker fuzz; do
      check "formatting of ${workspace#*/}" run_cargo fmt --check --manifest-path "agent/$workspace/Cargo.toml"
    done
  else
    skip "formatting of Rust" "cargo fmt is not installed (rustup component add rustfmt)"
  fi
  check "every Nix file parses" parses
  if install_nixfmt; then
    check "formatting of Nix" on_nix_files "$nix_tools/nixfmt" --check
  else
    skip "formatting of Nix" "cargo can't install nixfmt_rs here"
  fi
  check "rendered files match the NixOS module" "$here/render" --check
  check "unit tests of the apps" python3 -m unittest discover --start-directory apps
  check "unit tests of the rig" python3 -m unittest discover --start-directory tests/rig
  if (need shellcheck=shellcheck); then
    check "lint of scripts in apps" shellcheck apps/*.sh
    check "lint of scripts in modules" "$here/lib/lint_scripts"
  else
    skip "lint of scripts in apps and modules" "shellcheck cannot be installed here"
  fi
  if install_python_tools; then
    check "lint of Python" "$python_tools/ruff" check --quiet
    check "type check of Python" "$python_tools/mypy"
    check "names available to scenarios on NixOS" python3 "$here/lib/check_scenarios.py" "$python_tools/mypy"
  else
    skip "lint and type check of Python" "pip can't install ruff and mypy here"
  fi
  if install_page_tools; then
    check "libraries of the web UI" check_page_libraries
    check "type check of the web UI" check_page_types
    # htm drops white space at line breaks, so prettier must not wrap templates.
    check "formatting of the web UI" "$page_tools/prettier" --print-width 120 --embedded-language-formatting off \
      --check agent/daemon/ui '!agent/daemon/ui/vendor/**' modules/monitoring
  else
    skip "checks of the web UI" "npm is missing, or can't install typescript and prettier here"
  fi
  install_prometheus
  check "alert rules" env PATH="$prometheus_tools:$PATH" promtool test rules "$here/lib/alerts.yml"
  if run_cargo deny --version >/dev/null 2>&1; then
    # Skip the advisories: their database may be unreachable.
    check "dependencies" run_cargo deny --locked check bans licenses sources
  else
    skip "dependencies" "cargo deny is not installed, and takes minutes to build (cargo install cargo-deny --locked)"
  fi
}

has_pinned_rust() { run_cargo --version | grep -qF "cargo $pinned_rust."; }

# lint COMMAND...: a build that must have no warnings. cargo replays cached warnings, each with its location after an arrow.
lint() {
  said=$("$@" 2>&1)
  status=$?
  printf '%s\n' "$said"
  [ "$status" = 0 ] && ! { has_pinned_rust && printf '%s\n' "$said" | grep -q '^ *--> '; }
}

build_tests() {
  if has_component clippy clippy; then
    # clippy's compiler also produces binaries. `cargo clippy` would compile each dependency a second time.
    export RUSTC_WORKSPACE_WRAPPER=clippy-driver
  else
    skip "clippy" "cargo clippy is not installed (rustup component add clippy)"
  fi
  has_pinned_rust || skip "warnings as errors" "they are errors only with Rust $pinned_rust"
  step "build and clippy" lint run_cargo build --profile test --workspace --all-targets --locked
}

list_rust_programs() {
  messages=$(run_cargo test --workspace --locked --no-run --message-format json-render-diagnostics) &&
    printf '%s\n' "$messages" | python3 "$here/lib/rust_programs.py" >"$1"
}

# rust_program DIRECTORY COMMAND...: runs a test program as cargo would, but without waiting for cargo's lock.
rust_program() {
  PATH=$(cd "$target" && pwd)/restic:$PATH
  cd "$1" && shift && as_owner env PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-1}" "$@"
}

# enqueue_rust_tests [TEST_OPTION...]: adds a job for each program in which the options select a test.
enqueue_rust_tests() {
  step "list of the Rust tests" list_rust_programs "$scratch/programs" || return
  # The machine's restic may be older than the tests require, so they get that of the rig's hosts.
  run_rig "$here/rig/image.py" | { read -r image && as_root install -CD "$image/root/usr/bin/restic" "$target/restic/restic"; }
  if [ "$(as_owner id -u)" != 0 ]; then
    set -- "$@" --skip=as_root_
    skip "the Rust tests named as_root_*" "they mount a file system, which requires root"
  fi
  runner=$here/lib/like_nix_builder.py
  if ! bwrap --unshare-all --ro-bind / / true 2>/dev/null; then
    runner=env
    skip "a Nix builder's restrictions for the Rust tests" "this user cannot create user namespaces"
  fi
  cpus=$((($(nproc) + 1) / 2))
  while IFS=$tab read -r name directory program; do
    listed=$("$program" "$@" --list --format terse) && [ -z "$listed" ] && continue
    # The tests of the core only compute. Most others wait for agents that are nearly idle.
    case $name in
      core/*) threads=$cpus ;;
      *) threads=$((3 * cpus)) ;;
    esac
    enqueue "Rust tests of $name" rust_program "$directory" "$runner" "$program" "$@" --test-threads "$threads"
  done <"$scratch/programs"
}

enqueue_doctests() { enqueue "Rust doctests" run_cargo test --workspace --locked --no-fail-fast --doc; }

# enqueue_scenarios [NAME...]
enqueue_scenarios() {
  names=$(run_rig "$here/rig" --list "$@") || {
    report "FAILED  scenarios: the rig cannot list them
repeat  tests/all --scenarios $*"
    return 1
  }
  for name in $names; do enqueue_after "$extras" "scenario $name" run_rig "$here/rig" "$name"; done
}
