# Sourced by tests/all and each of its jobs, after queue.sh: the checks that are not scenarios.

install_programs() (
  need_build
  need_rig
  need nix-instantiate=nix-bin ssh-keygen=openssh-client openssl=openssl git=git curl=curl bwrap=bubblewrap
  # For the tests of volumes.
  need qemu-img=qemu-utils mke2fs=e2fsprogs xz=xz-utils zstd=zstd bzip2=bzip2 lz4=lz4 strace=strace \
    mkfs.btrfs=btrfs-progs mkfs.xfs=xfsprogs mkfs.exfat=exfatprogs mount.exfat-fuse=exfat-fuse
  # For the tests of the apps.
  need cpio=cpio rsync=rsync
)

on_nix_files() { find . -name target -prune -o -name '*.nix' -exec "$@" {} +; }
parses() { on_nix_files nix-instantiate --parse >/dev/null; }

check_page_libraries() { install_page_libraries && python3 "$here/lints/check_vendor.py" "$page_libraries/node_modules"; }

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
  check "unit tests of the apps" env PYTHONPATH=apps python3 -m unittest discover --start-directory apps/tests
  check "unit tests of the rig" python3 -m unittest discover --start-directory tests/rig
  if (need shellcheck=shellcheck); then
    check "lint of scripts in apps" shellcheck apps/*.sh tests/lib/demo.sh tests/fetch-inputs
    check "lint of scripts in modules" "$here/lints/lint_scripts"
  else
    skip "lint of scripts in apps and modules" "shellcheck cannot be installed here"
  fi
  if install_python_tools; then
    check "lint of Python" "$python_tools/ruff" check --quiet
    check "type check of Python" "$python_tools/mypy"
    check "names available to scenarios on NixOS" python3 "$here/lints/check_scenarios.py" "$python_tools/mypy"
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
    skip "checks of the web UI" "Node.js 26 is missing, or npm can't install typescript and prettier here"
  fi
  install_prometheus
  check "alert rules" env PATH="$prometheus_tools:$PATH" promtool test rules "$here/lints/alerts.yml"
  if run_cargo deny --version >/dev/null 2>&1; then
    # A new advisory must not fail an unrelated change, so the GitHub workflow checks those in a job of its own.
    check "dependencies" run_cargo deny --locked check bans licenses sources
  else
    skip "dependencies" "cargo deny is not installed, and takes minutes to build (cargo install cargo-deny --locked)"
  fi
}

evaluation_checks() {
  if nix-instantiate --find-file nixpkgs/nixos microvm/nixos-modules >/dev/null 2>&1; then
    check "evaluation of the flake" "$here/evaluation/run"
    check "evaluation of surveyed hosts" python3 "$here/evaluation/check_survey.py"
    check "evaluation in parts" python3 -B "$here/evaluation/check_parts.py"
  else
    skip "evaluation of the flake, of surveyed hosts and in parts" "they need nixpkgs: export NIX_PATH=\$(tests/fetch-inputs)"
  fi
}

flake_check() {
  if [ -e /etc/NIXOS ]; then
    check "nix flake check" nix --extra-experimental-features 'nix-command flakes' flake check
  else
    skip "nix flake check" "this isn't NixOS; it builds NixOS VMs, and runs in them some of the scenarios that run here on the rig"
  fi
}

# lint COMMAND...: a build that must have no warnings. cargo replays cached warnings, each with its location after an arrow.
lint() {
  said=$("$@" 2>&1)
  status=$?
  printf '%s\n' "$said"
  [ "$status" = 0 ] && ! { has_pinned_rust && printf '%s\n' "$said" | grep -q '^ *--> '; }
}

# build_with TARGET_OPTION...: fails only if the tests cannot run. A warning is reported as a failure, but does not stop them.
build_with() {
  has_clippy || skip "clippy" "it needs Rust $pinned_rust with clippy (rustup toolchain install $pinned_rust)"
  step "build and clippy" lint shared_cargo build "$@" || shared_cargo build "$@" >/dev/null 2>&1
}

list_rust_programs() {
  messages=$(shared_cargo test --no-run --message-format json-render-diagnostics) &&
    printf '%s\n' "$messages" | python3 "$here/queue/rust_programs.py" >"$1"
}

# rust_program DIRECTORY COMMAND...: runs a test program as cargo would, but without waiting for cargo's lock.
rust_program() {
  PATH=$(cd "$target" && pwd)/restic:$PATH
  cd "$1" && shift && as_owner env PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-1}" "$@"
}

# Lists the test programs, and sets the `runner` and the `excluded` tests for this machine.
prepare_rust_tests() {
  step "list of the Rust tests" list_rust_programs "$scratch/programs" || return
  # The machine's restic may be older than the tests require, so they get that of the rig's hosts.
  run_rig "$here/rig/image.py" | { read -r image && as_root install -CD "$image/root/usr/bin/restic" "$target/restic/restic"; }
  excluded=
  if [ "$(as_owner id -u)" != 0 ]; then
    excluded=as_root_
    skip "the Rust tests named as_root_*" "they mount a file system, which requires root"
  fi
  runner=$here/packaging/like_nix_builder.py
  if ! bwrap --unshare-all --ro-bind / / true 2>/dev/null; then
    runner=env
    skip "a Nix builder's restrictions for the Rust tests" "this user cannot create user namespaces"
  fi
}

# enqueue_rust_tests NAME_SUFFIX [TEST_OPTION...]: adds a job for each program in which the options select a test.
enqueue_rust_tests() {
  [ -e "$scratch/programs" ] || prepare_rust_tests || return
  suffix=$1
  shift
  set -- "$@" ${excluded:+"--skip=$excluded"}
  cpus=$((($(nproc) + 1) / 2))
  while IFS=$tab read -r name directory program; do
    listed=$("$program" "$@" --list --format terse) && [ -z "$listed" ] && continue
    # The tests of the core and the model only compute. Most others wait for agents that are nearly idle.
    case $name in
      core/* | model/*) threads=$cpus ;;
      *) threads=$((3 * cpus)) ;;
    esac
    enqueue "Rust tests of $name$suffix" rust_program "$directory" "$runner" "$program" "$@" --test-threads "$threads"
  done <"$scratch/programs"
}

enqueue_packaging_checks() {
  enqueue "Rust doctests" shared_cargo test --no-fail-fast --doc
  enqueue "build of the benchmarks" lint shared_cargo build --bench '*'
  enqueue "release tarball" "$here/packaging/release" "$target/debug/blixard"
  enqueue "source of the Nix package" python3 "$here/packaging/check_sources.py"
  enqueue "NixOS guests fit their test hosts" python3 "$here/packaging/check_fit.py"
}

enqueue_next_level() {
  enqueue "build of next-level" lint "$here/build" next-level
  enqueue_after "build of next-level" "format of the next feature level" sh -c '"$(cat "$0")"' "$target/debug/next-format"
}

enqueue_history_checker() {
  enqueue "build of checker" lint "$here/build" checker
  enqueue_after "build of checker" "history checker" \
    lint linting_cargo test --manifest-path agent/history/checker/Cargo.toml --locked --target-dir "$target"
}

# By itself, the rig would take a release build if that is newer.
run_scenario() (
  BLIXARD_BIN=${BLIXARD_BIN:-$target/debug/blixard}
  run_rig "$here/rig" "$1"
)
