[ -e /run/nixos/switch-to-configuration.lock ] || exit 0
if /nix/store/util-linux/bin/flock --shared --nonblock /run/nixos/switch-to-configuration.lock true; then exit 0; fi
[ "$(systemctl is-system-running)" != stopping ] || exit 0
systemctl list-jobs --no-legend blixard-disable.service | grep -qw stop || exit 0
touch /run/blixard/disabling
for unit in $(systemctl list-units --plain --no-legend --full --state=active,activating 'blixard-auto@*' 'blixard-vm@*' | cut -d' ' -f1); do
  { systemctl start "blixard-stop@${unit#*@}"; systemctl stop "$unit"; } &
done
wait
systemctl stop blixard.service blixard-consoles.service blixard-fence.service blixard-relay.service blixard-relay-shutdown.service blixard-taps.service blixard-fenced.slice blixard-vms.slice blixard-relay.socket
