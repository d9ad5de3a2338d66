# Sourced by tests/quick and tests/all, after needs.sh: the phases that they share, and how results are reported.

logs=$(mktemp -d)
trap 'rm -rf "$logs"' EXIT
results=$logs/results
started=$(date +%s)
# Warnings fail the build only with this release, which CI uses: each new one adds lints.
pinned_rust=1.95
# If set, the name of the only check to run.
only=

# report LINE: prints a result and records it for the summary.
report() { printf '%s\n' "$1" | tee -a "$results"; }

# check NAME COMMAND...: runs the command, unless another check was selected.
check() {
  [ "${only:-$1}" = "$1" ] || return 0
  step "$@"
}

# failed_rust_tests LOG: prints the tests that have failed, or were still running when their program was killed.
failed_rust_tests() {
  awk '/^test .* (\.\.\. FAILED|has been running for over 60 seconds)$/ { failed[$2] }
    /^test .* \.\.\. ok$/ { delete failed[$2] }
    END { for (name in failed) print name }' "$1"
}

# step NAME COMMAND...: runs the command. If it fails, shows its output and how to repeat it, and fails too.
step() {
  name=$1 log=$logs/$1
  shift
  began=$(date +%s)
  if "$@" >"$log" 2>&1; then
    report "ok      $name ($(($(date +%s) - began)) s)"
  else
    # The failure may be far from the end of the output.
    report "FAILED  $name ($(($(date +%s) - began)) s)
$(grep -n -A 8 -e ' \.\.\. FAILED$' -e ' panicked at ' -e '^[^ ]*timeout: sending signal' "$log" | head -n 100 | sed 's/^/        /')
$(tail -n 150 "$log" | sed 's/^/        /')
$(failed_rust_tests "$log" | sed "s/.*/repeat  tests\/all --rust '&'/" | grep . || echo "repeat  tests/all --check '$name'")"
    return 1
  fi
}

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
)

on_nix_files() { find . -name target -prune -o -name '*.nix' -exec "$@" {} +; }
parses() { on_nix_files nix-instantiate --parse >/dev/null; }

check_page_libraries() { install_page_libraries && python3 "$here/lib/check_vendor.py" "$page_libraries/node_modules"; }

# tsc finds the libraries' types only in a node_modules above the scripts, so it checks a copy.
check_page_types() {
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

# rust_tests NAME PACKAGES [TEST_OPTION...]: PACKAGES is "= PACKAGE", "!= PACKAGE", or empty for all.
rust_tests() {
  tests_name=$1
  # The runner selects the packages. With cargo's own options, dependencies would get other features and be built again.
  runner="'sh', '-c', 'if [ \${CARGO_PKG_NAME:?} $2 ]; then exec \"\$@\"; fi', 'sh'"
  shift 2
  # The machine's restic may be older than the tests require, so they get that of the rig's hosts.
  restic_tools=${CARGO_TARGET_DIR:-$PWD/target}/restic
  run_rig "$here/rig/image.py" | { read -r image && as_root install -CD "$image/root/usr/bin/restic" "$restic_tools/restic"; }
  PATH=$restic_tools:$PATH
  skip_root=
  # Under sudo, run_cargo runs as the calling user.
  [ "$(id -u)" = 0 ] && [ "${SUDO_USER:-root}" = root ] || skip_root=--skip=as_root_
  # Most of these tests wait for agents that are nearly idle.
  set -- -- "$@" --test-threads "$((3 * $(nproc)))" ${skip_root:+"$skip_root"}
  if bwrap --unshare-all --ro-bind / / true 2>/dev/null; then
    runner="$runner, '$here/lib/like_nix_builder.py'"
  else
    skip "a Nix builder's restrictions for the Rust tests" "this user cannot create user namespaces"
  fi
  check "$tests_name" run_cargo test --workspace --locked --no-fail-fast --config "target.'cfg(unix)'.runner = [$runner]" "$@"
  [ -z "$skip_root" ] || skip "the Rust tests named as_root_*" "they mount a file system, which requires root"
}

# scenarios [NAME...]
scenarios() {
  run_rig "$here/rig" --together "$@" | tee -a "$results"
  grep -q '^[0-9]* passed, ' "$results" || report "FAILED  scenarios: the rig exited before running all scenarios
repeat  tests/all --scenarios $*"
}
