# shellcheck shell=sh
# Prints the state of rollback.sh: running, emergency, rebooted, or the exit status of the switch. It can be repeated.
# `postpone` also restarts the reboot's timer, and `confirm` cancels the reboot. Only a new login may do either.
# Usage: poll|postpone|confirm STATE_PREFIX UNIT
action=$1 state=$2 unit=$3

if systemctl is-active --quiet emergency.target; then
  result=emergency
elif [ -s "$state.result" ]; then
  if [ "$action" = confirm ] && [ ! -e "$state.given-up" ] && ! systemctl stop "$unit"; then
    if systemctl is-active --quiet "$unit"; then exit 1; fi
  fi
  result=$(cat "$state.result")
elif systemctl is-active --quiet "$unit"; then
  result=running
else
  result=rebooted
fi
if [ "$action" = postpone ]; then touch "$state.heartbeat"; fi
# Checked last, because the timer can expire until the unit has stopped.
if [ -e "$state.given-up" ]; then result=rebooted; fi
echo "$result"
