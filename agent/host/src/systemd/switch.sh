# Runs in a guest, and switches it to $system. After a failure, the last line on standard error is the reason.

# A switch survives the agent that started it. The next agent waits here, then repeats it.
mkdir -p /run
exec 9> /run/blixard-switch.lock
flock 9

# As at boot, register the system's store paths.
if [ -n "$registration" ] && command -v nix-store > /dev/null; then nix-store --load-db < "$registration"; fi

# The output is collected so that a lost connection does not interrupt the switch. "test" installs no boot loader.
output=$("$system/bin/switch-to-configuration" test 2>&1 9>&-)
status=$?
[ $status != 0 ] || exit 0

# Status 4 is also the result of failed units that do not affect readiness.
units=$(printf '%s\n' "$output" | grep -o 'the following units failed.*')
if [ $status = 4 ] && [ -n "$units" ] && "$system/sw/bin/blixard-ready"; then exit 0; fi
printf '%s\n' "${units:-$output}" >&2
exit $status
