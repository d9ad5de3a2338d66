#!/bin/sh
# cloud-init reads the vendor data only after it has set up the network. So a guest that has booted before without
# addresses has just kept DHCP, and needs one more boot.
set -eu
settings=/etc/cloud/cloud.cfg.d/90-blixard-network.cfg
[ ! -e $settings ] || exit 0
echo 'updates: { network: { when: [boot-new-instance, boot] } }' > $settings
if [ -e /var/lib/cloud/instance/sem/config_scripts_user ] && ! [ -e /run/cloud-init/sem/apply_network_config.once ]; then
  echo 'blixard: rebooting once to apply the static addresses'
  reboot
fi
