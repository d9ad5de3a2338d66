# Switches the guest that runs this script to $system. On failure, the last line on standard error is the reason.

# A switch continues if the agent restarts. The new agent waits for this lock, then repeats the switch.
mkdir -p /run
exec 9> /run/blixard-switch.lock
flock 9

# Register the system's store paths, as the guest does at boot.
if [ -n "$registration" ] && command -v nix-store > /dev/null; then nix-store --load-db < "$registration"; fi

# Capture the output so that a lost connection does not interrupt the switch. "test" installs no boot loader.
output=$("$system/bin/switch-to-configuration" test 2>&1 9>&-)
status=$?
[ $status != 0 ] || exit 0

# Exit status 4 means that units failed. Ignore it if the guest is still ready.
units=$(printf '%s\n' "$output" | grep -o 'the following units failed.*')
if [ $status = 4 ] && [ -n "$units" ] && "$system/sw/bin/blixard-ready"; then exit 0; fi
printf '%s\n' "${units:-$output}" >&2
exit $status
