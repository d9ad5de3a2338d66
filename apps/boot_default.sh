# shellcheck shell=sh
# Makes SYSTEM the boot default, and removes the GC root that has kept it until then.
# Usage: SYSTEM GC_ROOT
system=$1 gc_root=$2 profiles=/nix/var/nix/profiles

# This unit of hosts/generations.nix does not run before the first switch, but the limit on boot entries applies at once.
if [ -s "$system/etc/systemd/system/keep-booted-system.service" ]; then
  mkdir -p $profiles/system-profiles
  nix-env --profile $profiles/system-profiles/booted --set "$(readlink -e /run/booted-system)"
fi

previous=$(readlink $profiles/system) || true
nix-env --profile $profiles/system --set "$system"
# A write to a closed connection would kill the boot loader's installer midway.
if ! output=$("$system"/bin/switch-to-configuration boot 2>&1); then
  # The boot default may be either generation. The garbage collection keeps the current one, and all newer ones.
  [ -z "$previous" ] || ln -sfn "$previous" $profiles/system
  printf '%s\n' "$output" >&2
  exit 1
fi
rm -f "$gc_root"
