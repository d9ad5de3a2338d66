# shellcheck shell=sh
# Switches to SYSTEM, and reboots into the boot default after TIMEOUT seconds without a heartbeat. confirm.sh stops it.
# Usage: STATE_PREFIX SYSTEM TIMEOUT
state=$1 system=$2 timeout=$3

{
  # The command that has started this script must return before the network changes.
  sleep 1
  "$system/bin/switch-to-configuration" test > "$state.log" 2>&1
  code=$?
  # networkd applies its configuration shortly after the switch.
  sleep 2
  echo "$code" > "$state.result"
} &

idle=0
while [ "$idle" -lt "$timeout" ]; do
  sleep 1
  idle=$((idle + 1))
  if rm "$state.heartbeat" 2> /dev/null; then idle=0; fi
done
touch "$state.given-up"
# An inhibitor lock can refuse the first command.
systemctl reboot || systemctl start --no-block --job-mode replace-irreversibly reboot.target
