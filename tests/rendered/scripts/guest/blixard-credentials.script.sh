mkdir -p /run/credstore
# shellcheck disable=SC2086,SC2174
for disk in /sys/block/vd*; do
  disk=/dev/${disk##*/}
  if [ "$(head -c 19 "$disk" | tr -d '\0')" = blixard-credentials ]; then
    while read -r name value; do
      case "$name" in
        "" | blixard-credentials) ;;
        # The interface's own address, and those that it is to have.
        network-[0-9]*)
          mkdir -p -m 755 /run/systemd/network
          printf %s "$value" | base64 -d | {
            read -r mac addresses
            printf '[Match]\nMACAddress=%s\n[Network]\n' "$mac"
            printf 'Address=%s\n' $addresses
            cat "/etc/blixard/$name"
          } > "/run/systemd/network/05-blixard-$name.network"
          chmod 644 "/run/systemd/network/05-blixard-$name.network"
          ;;
        *) printf %s "$value" | base64 -d > "/run/credstore/$name" ;;
      esac
    done < "$disk"
  fi
done
