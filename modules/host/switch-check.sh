# Fails if a switch would leave programs of a release before OLDEST_VERSION running beside those of NEW_SYSTEM.
# Usage: bash switch-check.sh OLDEST_VERSION ITS_FEATURE_LEVEL NEW_SYSTEM ACTION
oldest=$1 oldest_level=$2 new_system=$3 action=$4

version_of_program() {
  "$1" --version 2> /dev/null | sed -n 's/^blixard \([0-9][^ ]*\).*/\1/p'
}

# Prints nothing for a system in which Blixard is not enabled.
agent_of_system() {
  sed -n 's/^ExecStart=\([^ ]*\) agent .*/\1/p' "$1/etc/systemd/system/blixard.service" 2> /dev/null
}

version_of_system() {
  local agent
  agent=$(agent_of_system "$1")
  [ -z "$agent" ] || version_of_program "$agent"
}

is_too_old() {
  [ -n "$1" ] && ! printf '%s\n' "$oldest" "$1" | sort --version-sort --check=quiet
}

running_units() {
  systemctl list-units --plain --no-legend --full --state=active,activating,reloading "$@" | cut -d ' ' -f 1
}

refuse() {
  cat >&2 << END
error: cannot switch to Blixard $new: $1
  A live upgrade requires feature level $oldest_level, and that the host has run only Blixard $oldest or later since its boot.
  Nothing was changed.
hint: without an outage, upgrade all hosts to $oldest, wait for its feature level, run \`blixard rollout reboot\`, and upgrade again
hint: with an outage, run \`nixos-rebuild boot\` on all hosts, or \`nix run .#deploy -- --boot\`, and then reboot them all at once
END
  exit 1
}

case $action in boot | dry-activate) exit 0 ;; esac

new=$(version_of_system "$new_system")
current=$(version_of_system /run/current-system)
# This switch is not an upgrade, so a refusal would protect nothing.
[ "$current" != "$new" ] || exit 0

if is_too_old "$current"; then refuse "this host runs Blixard $current"; fi

# A release leaves files in /run, addresses and rules, which only the next release understands.
booted=$(version_of_system /run/booted-system)
if [ -n "$current" ] && is_too_old "$booted"; then refuse "this host has booted with Blixard $booted"; fi

# Below that level, the new agent would not supervise this host's VMs. An agent that does not answer may need this switch.
if [ -n "$current" ]; then
  status=$(timeout 10 "$(agent_of_system /run/current-system)" status --json 2> /dev/null)
  level=$(sed -n 's/.*"featureLevel": *\([0-9]*\).*/\1/p' <<< "$status")
  if [[ $level -gt 0 && $level -lt $oldest_level ]]; then refuse "the cluster is at feature level $level"; fi
fi

# These processes outlive a switch, and may be of a system that is neither the booted nor the current one. All run as root,
# so no other user can choose the program that is executed here.
for unit in $(running_units blixard-fence.service blixard-relay.service 'blixard-mount-*.service' 'blixard-volume-job*.service'); do
  program=/proc/$(systemctl show --value --property MainPID "$unit")/exe
  case $(readlink "$program") in
    */blixard | */'blixard (deleted)') version=$(version_of_program "$program") ;;
    *) continue ;;
  esac
  if is_too_old "$version"; then refuse "$unit still runs Blixard $version"; fi
done

# A launcher has become its hypervisor, so only its record shows its release. This field is in those of 0.5.0 and later.
for unit in $(running_units 'blixard-auto@*.service' 'blixard-vm@*.service'); do
  instance=${unit#*@}
  instance=${instance%.service}
  record=$(cat "/run/blixard/vms/$instance.run" 2> /dev/null)
  if [[ -n $record && $record != *'"is_confined":true'* ]]; then refuse "a release before $oldest has started $instance"; fi
done
