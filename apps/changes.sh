# shellcheck shell=sh
# Prints how two runners differ, or nothing if this host lacks one. changes.py reads the lines.
# Usage: OLD_RUNNER NEW_RUNNER
export LC_ALL=C

# describe SUBJECT RUNNER: prints a checksum of each unit file and drop-in of the guest's system, if the runner refers to one.
describe() {
  system=$(nix-store --query --requisites "$2" | grep -e '^[^-]*-nixos-system-' | tail -n 1)
  [ -n "$system" ] && cd "$system/etc/systemd/system" 2> /dev/null || return 0
  echo "$1.exists yes"
  # A link to /dev/null masks a unit.
  find -L . -type f -exec sha256sum {} + | sed "s/^/$1.units /"
}

if nix-store --check-validity "$1" "$2" 2> /dev/null; then
  echo "host.exists yes"
  nix --extra-experimental-features nix-command store diff-closures "$1" "$2" | sed 's/^/host.packages /'
  describe old "$1"
  describe new "$2"
fi
