# shellcheck shell=sh
# Describes two runners, or prints nothing if this host lacks one. changes.py reads the lines.
# Usage: OLD_RUNNER NEW_RUNNER
export LC_ALL=C

# describe SUBJECT RUNNER: prints the runner's closure, and a checksum of each unit file and drop-in of the guest's system, if
# the runner refers to one.
describe() {
  closure=$(nix-store --query --requisites "$2")
  echo "$closure" | sed "s/^/$1.closure /"

  system=$(echo "$closure" | grep -e '^[^-]*-nixos-system-' | tail -n 1)
  [ -n "$system" ] && cd "$system/etc/systemd/system" 2> /dev/null || return 0
  echo "$1.exists yes"
  # A link to /dev/null masks a unit.
  find -L . -type f -exec sha256sum {} + | sed "s/^/$1.units /"
}

if nix-store --check-validity "$1" "$2" 2> /dev/null; then
  echo "host.exists yes"
  describe old "$1"
  describe new "$2"
fi
