[ "$(systemctl is-system-running)" = stopping ] || exit 0
systemctl stop blixard-relay.socket blixard-relay.service
