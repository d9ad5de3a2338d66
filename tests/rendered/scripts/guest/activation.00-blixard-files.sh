if ! [ -e /run/booted-system ]; then
  (
  umask 0077
  mkdir -p /run/credstore
  for disk in /sys/block/vd*; do
    disk=/dev/${disk##*/}
    [ "$(head -c 19 "$disk" | tr -d '\0')" = blixard-credentials ] || continue
    while read -r name value; do
      case "$name" in
        "" | blixard-credentials | network-[0-9]*) ;;
        *) printf %s "$value" | base64 -d > "/run/credstore/$name" ;;
      esac
    done < "$disk"
  done
)

  PATH=/nix/store/gnutar/bin:/nix/store/gzip/bin:$PATH /nix/store/bash/bin/bash /nix/store/saved-files.sh restore /etc/key
rm -rf /run/blixard-files

fi
