systemctl show --value --property=MainPID "blixard-auto@$1" "blixard-vm@$1" | sort -n | tail -n 1 > "$2"
