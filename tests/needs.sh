# Sourced by the test scripts: what they need from the machine, and how they run cargo. Runs in any POSIX shell.

# Incremental compilation slows a first build by a sixth, so it is used only on request, or if the target directory already has
# its cache. cargo creates the directory even without it, and a change of this setting rebuilds the workspace.
[ -n "$(ls -A "${CARGO_TARGET_DIR:-$here/../target}/debug/incremental" 2>/dev/null)" ] ||
  export CARGO_INCREMENTAL="${CARGO_INCREMENTAL:-0}"

# Only this release runs clippy and fails on warnings, because each new one adds lints. CI uses it.
pinned_rust=1.100

say() { printf '%s\n' "$*" >&2; }

as_root() {
  if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}

# Runs a program as the owner of the checkout, even under sudo.
as_owner() {
  if [ "$(id -u)" = 0 ] && [ -n "${SUDO_USER:-}" ] && [ "$SUDO_USER" != root ]; then
    home=$(getent passwd "$SUDO_USER" | cut -d: -f6)
    sudo -u "$SUDO_USER" -H env PATH="$home/.cargo/bin:$PATH" ${CARGO_TARGET_DIR:+CARGO_TARGET_DIR="$CARGO_TARGET_DIR"} \
      ${CARGO_INCREMENTAL:+CARGO_INCREMENTAL="$CARGO_INCREMENTAL"} \
      ${RUSTC_WORKSPACE_WRAPPER:+RUSTC_WORKSPACE_WRAPPER="$RUSTC_WORKSPACE_WRAPPER"} "$@"
  else
    PATH="${HOME:-/root}/.cargo/bin:$PATH" "$@"
  fi
}

run_cargo() { as_owner cargo "$@"; }

# has_component SUBCOMMAND COMPONENT: succeeds if cargo has the subcommand, or rustup can add it.
has_component() {
  run_cargo "$1" --version >/dev/null 2>&1 ||
    { PATH="${HOME:-/root}/.cargo/bin:$PATH" rustup component add "$2" && run_cargo "$1" --version; } >/dev/null 2>&1
}

has_pinned_rust() { run_cargo --version | grep -qF "cargo $pinned_rust."; }

has_clippy() { has_pinned_rust && has_component clippy clippy; }

# linting_cargo ARGUMENT...: compiles with clippy's compiler. A separate `cargo clippy` would compile each dependency again.
linting_cargo() (
  if has_clippy; then export RUSTC_WORKSPACE_WRAPPER=clippy-driver; fi
  run_cargo "$@"
)

# shared_cargo build|test [OPTION...]: the one build that all scripts share. cargo compiles everything again for another
# profile or compiler, and for another selection of packages, which changes the features of their dependencies.
shared_cargo() (
  subcommand=$1
  shift
  linting_cargo "$subcommand" --profile test --workspace --locked "$@"
)

# The rig, with the agent that cargo built.
run_rig() {
  script=$1
  shift
  as_root env PYTHONDONTWRITEBYTECODE=1 ${CARGO_TARGET_DIR:+CARGO_TARGET_DIR="$CARGO_TARGET_DIR"} \
    ${BLIXARD_BIN:+BLIXARD_BIN="$BLIXARD_BIN"} ${BLIXARD_SLOWDOWN:+BLIXARD_SLOWDOWN="$BLIXARD_SLOWDOWN"} \
    ${BLIXARD_SEED:+BLIXARD_SEED="$BLIXARD_SEED"} ${BLIXARD_ROUNDS:+BLIXARD_ROUNDS="$BLIXARD_ROUNDS"} python3 "$script" "$@"
}

# need PROGRAM=PACKAGE...: ensures that the programs are installed, using apt if it is available.
need() {
  missing=
  for pair in "$@"; do
    PATH=$PATH:/usr/sbin:/sbin command -v "${pair%%=*}" >/dev/null || missing="$missing ${pair#*=}"
  done
  if [ -z "$missing" ]; then return; fi
  if ! command -v apt-get >/dev/null; then
    say "These programs are missing; install them with this system's package manager (Debian's package names):"
    say " $missing"
    exit 1
  fi
  if [ "$(id -u)" != 0 ] && ! command -v sudo >/dev/null; then
    say "Missing:$missing. Run this as root, or install them first: apt-get install$missing"
    exit 1
  fi
  say "Installing with apt:$missing"
  # shellcheck disable=SC2086 (a list of packages)
  as_root env DEBIAN_FRONTEND=noninteractive sh -c '
    exec >&2
    apt-get -q -q update && apt-get -q -q install -y --no-install-recommends "$@" >/tmp/blixard-apt.$$ 2>&1 ||
      { cat /tmp/blixard-apt.$$; exit 1; }
    rm -f /tmp/blixard-apt.$$' sh $missing
}

# Build dependencies. gcc alone has no C library headers.
need_build() {
  need cc="gcc libc6-dev"
  if ! run_cargo --version >/dev/null 2>&1; then
    say "Rust $pinned_rust is missing, and Debian 12 has an older one: install it with rustup, then run this again."
    exit 1
  fi
}

# Builds the release tarball in the current directory, installs it until the script exits, and exports its BLIXARD_BIN.
install_release() {
  need_build
  run_cargo build --release --locked
  prefix=$(mktemp -d)
  trap 'rm -rf "$prefix"' EXIT
  "$here/packaging/release" "${CARGO_TARGET_DIR:-target}/release/blixard" "$prefix"
  export BLIXARD_BIN="$prefix/bin/blixard"
}

# Installs ruff, mypy, a browser driver and a trace collector in cargo's target directory, and sets `python_tools`.
install_python_tools() {
  python_tools=${CARGO_TARGET_DIR:-target}/python/bin
  [ -x "$python_tools/mypy" ] && [ -x "$python_tools/playwright" ] && return
  need python3=python3
  { python3 -m venv "${python_tools%/bin}" || { need /nowhere=python3-venv && python3 -m venv "${python_tools%/bin}"; }; } &&
    "$python_tools/pip" install --quiet --disable-pip-version-check ruff==0.17.8 mypy==2.5.0 playwright==1.66.1 \
      grpcio==1.86.1 opentelemetry-proto==1.46.2
} >&2

# npm can wait forever for a response that has stalled. An installation takes seconds, so a stalled one starts again.
run_npm() {
  for attempt in 1 2; do
    timeout --foreground --signal=KILL 180 npm "$@" --loglevel error --no-audit --no-fund --prefer-offline && return
    [ $? = 137 ] || break
    say "npm did not finish within 180 s (attempt $attempt of 2)"
  done
  return 1
}

# Likewise installs the checkers for the web UI's scripts, and sets `page_tools`.
install_page_tools() {
  page_tools=${CARGO_TARGET_DIR:-target}/npm/node_modules/.bin
  [ -x "$page_tools/tsc" ] ||
    run_npm install --prefix "${page_tools%/node_modules/.bin}" typescript@7.1.2 prettier@3.10.3
} >&2

# Likewise installs the libraries in the web UI's lock file, and sets `page_libraries` to the folder with their node_modules.
install_page_libraries() {
  page_libraries=${CARGO_TARGET_DIR:-target}/npm-libraries
  mkdir -p "$page_libraries" && cp agent/daemon/ui/package.json agent/daemon/ui/package-lock.json "$page_libraries" &&
    run_npm ci --ignore-scripts --prefix "$page_libraries"
} >&2

# Likewise installs a Rust port of nixfmt, and sets `nix_tools`.
install_nixfmt() {
  nix_tools=${CARGO_TARGET_DIR:-target}/nixfmt/bin
  [ -x "$nix_tools/nixfmt" ] || run_cargo install --quiet --locked --debug --config profile.dev.debug=false \
    --root "${nix_tools%/bin}" nixfmt_rs@0.5.3
} >&2

# Prometheus and promtool, in `prometheus_tools` or the PATH. They are only unpacked: the package would start a service.
install_prometheus() {
  prometheus_tools=${CARGO_TARGET_DIR:-target}/prometheus/usr/bin
  PATH=$prometheus_tools:$PATH command -v promtool >/dev/null && return
  mkdir -p "$prometheus_tools" && (
    cd "$prometheus_tools/../.." || exit
    apt-get -q -q download prometheus || { as_root apt-get -q -q update && apt-get -q -q download prometheus; } || exit
    # Later Debian releases package it separately.
    apt-get -q -q download promtool 2>/dev/null
    for package in *.deb; do dpkg-deb --extract "$package" . && rm "$package" || exit; done
  )
} >&2

# The scenarios of the web UI fail without it.
install_browser() { command -v chromium >/dev/null || (need chromium-headless-shell=chromium-headless-shell); }

# Dependencies for running hosts.
need_rig() {
  if [ "$(uname -s)-$(uname -m)" != Linux-x86_64 ]; then
    say "The hosts and their microVMs need Linux on x86_64; this is $(uname -s) on $(uname -m)."
    exit 1
  fi
  need python3=python3 systemd-nspawn=systemd-container mmdebstrap=mmdebstrap nft=nftables ip=iproute2 \
    cc="gcc libc6-dev" mkfs.ext4=e2fsprogs
}
