#!/bin/sh
# cloud-init runs this at every boot. It copies the VM's credentials from their disk to /run/credstore, where systemd looks for them.
set -eu
umask 077
mkdir -p /run/credstore
while read -r name value; do
  case $name in
    "" | blixard-credentials | network-[0-9]*) ;;
    *) printf %s "$value" | base64 -d > "/run/credstore/$name" ;;
  esac
done < /dev/disk/by-id/virtio-blixard-credentials
