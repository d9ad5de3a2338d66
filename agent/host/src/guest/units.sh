# Prints `broken UNIT` or `starting UNIT` for each unit that keeps the guest that runs this script from being ready.

command -v systemctl > /dev/null || exit 0
listed=$(BLIXARD_LIST_UNITS=1 blixard-ready 2> /dev/null)
status=$?

# The guest module of 0.4.0 lists no units, and other guests have no such command.
if [ -z "$listed" ] && { [ $status = 78 ] || [ $status = 127 ]; }; then
  systemctl list-units --state=failed,auto-restart --no-legend --plain --full | while read -r unit _; do echo "broken $unit"; done
else
  printf '%s\n' "$listed"
fi
