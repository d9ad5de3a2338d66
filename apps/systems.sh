# shellcheck shell=sh
# Prints how two NixOS systems boot and connect, and the hardware that this host uses. It changes nothing.
# Each line is a key, a space and a value. systems.py reads them.
# Usage: BOOTED_SYSTEM NEW_SYSTEM
export LC_ALL=C
login=${SUDO_USER:-root}

emit() { awk -v key="$subject.$1" '{ print key, $0 }'; }
# Prints those of the files that exist, each with a final newline.
show() { for shown; do if [ -f "$shown" ]; then cat "$shown" && echo; fi; done; }
# Prints the files in the store that the input names, if their names match the pattern.
follow() { grep -aoE "/[^ \"'=]*/[a-z0-9]{32}-$1" | sort -u | while read -r path; do show "$path"; done; }

unpack() { tail -c "+$((offset + 1))" "$initrd" | $decompress | cpio --quiet "$@"; } 2> /dev/null

# Finds the archive with /init. Others can precede it, such as that of the microcode.
find_archive() {
  for format in '\x28\xb5\x2f\xfd zstd -dc' '\x1f\x8b\x08 gzip -dc' '\xfd7zXZ xz -dc' 'BZh.1AY bzip2 -dc' \
    '\x02\x21\x4c\x18 lz4 -dc' '\x89LZO lzop -dc' '\x5d\x00\x00..\xff{8} xz -dc' '070701 cat'; do
    decompress=${format#* }
    for offset in $(grep -aboP -m 20 "${format%% *}" "$initrd" | cut -d : -f 1 | head -n 20); do
      names=$(unpack -t) || continue
      if printf '%s\n' "$names" | grep -xE '(\./)?init' > /dev/null; then return 0; fi
    done
  done
  return 1
}

# The initrd has no references in the store, so only its contents tell what it does.
describe_initrd() {
  initrd=$1
  if ! find_archive; then
    echo yes | emit initrd-unreadable
    return
  fi
  printf '%s\n' "$names" | grep -E 'bin/|\.ko|\.network$|libcryptsetup-token' | emit initrd-files
  unpack -i --to-stdout '*-stage-1-init.sh' | grep -E 'cryptsetup|fido2luks|udhcpc|ip a' | emit stage-1
  unpack -i --to-stdout '*-initrd-crypttab' | emit initrd-crypttab
}

# binds SYSTEM PATH: succeeds if a unit of the system mounts or links the file, as those of impermanence do.
binds() {
  show "$1"/etc/systemd/system/persist-*.service "$1"/etc/systemd/system/*.mount |
    sed -nE "s/^(Description=Bind mount or link .* to |Where=)'?([^']*)'?$/\2/p" | grep -xF -- "$2" > /dev/null
}

# Prints the file that has the content of an SSH host key once the system runs, or nothing if the switch removes the key.
host_key_file() {
  if [ -e "$system$1" ] || [ -e "$booted$1" ]; then
    printf '%s\n' "$system$1"
  elif binds "$system" "$1" || ! binds "$booted" "$1"; then
    printf '%s\n' "$1"
  fi
}

key_paths() { show "$1/etc/ssh/sshd_config" | sed -nE 's/^\s*HostKey[ =]+"?([^"]*[^" ])"?\s*$/\1/Ip'; }

# Succeeds if a switch since the boot has stopped using this path of a key.
was_replaced() {
  current=${booted%/*}/current-system
  [ -d "$current" ] && ! key_paths "$current" | grep -xF -- "$1" > /dev/null
}

# Prints a checksum and the path of each SSH host key of the system. The path stands in for the checksum of a missing key.
host_keys() {
  key_paths "$system" | while read -r key; do
    file=$(host_key_file "$key")
    if [ -f "$file" ]; then
      printf '%s %s\n' "$(sha256sum < "$file" | cut -d ' ' -f 1)" "$key"
    elif [ "$subject" = new ] || ! was_replaced "$key"; then
      printf '%s %s\n' "${key%% *}" "$key"
    fi
  done
}

describe_system() {
  subject=$1 system=$2 units=$2/etc/systemd/system
  if [ -d "$system" ]; then echo yes | emit exists; fi
  if [ -e "$system/initrd" ]; then describe_initrd "$system/initrd"; fi
  show "$system/etc/fstab" | emit fstab
  show "$units"/*.mount | sed -n 's/^Where=//p' | emit mount-units
  show "$system/etc/hostid" | od -A n -N 4 -t x4 | emit host-id
  show "$system/etc/crypttab" | emit crypttab
  show "$system/kernel-params" | emit kernel-params
  show "$system"/kernel-modules/lib/modules/*/modules.dep | sed 's/:.*//; s|.*/||' | emit modules
  show "$system"/kernel-modules/lib/modules/*/modules.builtin | emit built-in
  basename -a "$system"/kernel-modules/lib/modules/* | emit kernel
  show "$system/append-initrd-secrets" | sed -n 's|.*/[.]initrd-secrets/\([^"]*\)".*|\1|p' | emit initrd-secrets

  switch=$system/bin/switch-to-configuration
  show "$switch" | grep -aE 'INSTALL_BOOTLOADER=|/[a-z0-9]{32}-(install-|systemd-boot|bootinstall)' | emit installer
  show "$switch" | follow install-grub.sh | emit grub-installer
  show "$switch" | follow install-grub.sh | follow grub-config.xml | emit grub

  for unit in "$units"/*.wants/*; do
    if [ -s "$units/${unit##*/}" ]; then printf '%s\n' "${unit##*/}"; fi
  done | emit units
  for file in "$system"/etc/systemd/network/*.net*; do
    if [ -f "$file" ]; then echo '[File]' && show "$file" "$file".d/*.conf; fi
  done | emit networkd
  show "$units"/network*.service "$units"/*-netdev.service "$units"/wireguard-*.service |
    follow "unit-script-[^ \"']*" | grep -E '\b(ip|mode) ' | emit network-scripts
  show "$system"/etc/systemd/network/*.link "$system/etc/udev/rules.d/99-local.rules" |
    sed -nE 's/(^Name=|.*\bNAME:?=")([^"]*).*/\2/p' | emit link-names
  show "$system/etc/ssh/sshd_config" | emit sshd
  host_keys | emit host-keys
  show "$system/etc/ssh/authorized_keys.d/$login" | emit keys
  show "$system/etc/sudoers" | emit sudoers
}

# Prints the modules that drive these devices, and the buses above them.
drivers() {
  for device; do
    path=$(readlink -e "$device") || continue
    while [ -n "$path" ]; do
      if [ -L "$path/driver/module" ]; then readlink "$path/driver/module"; fi
      path=${path%/*}
    done
  done | sed 's|.*/||'
}

for program in awk sed grep ip; do
  command -v "$program" > /dev/null || { echo "$program is not installed" >&2; exit 1; }
done
[ -d "$2" ] || { echo "$2 is missing" >&2; exit 1; }
booted=$1
describe_system booted "$booted"
describe_system new "$2"

subject=host
set --
for device in /dev/* /dev/*/* /dev/disk/*/* /dev/zvol/*/*/* /dev/zvol/*/*/*/*; do
  if [ -b "$device" ]; then set -- "$@" "$device"; fi
done
if [ $# != 0 ]; then stat -L -c '%t:%T %n' "$@" | emit devices; fi
lsblk -nro TYPE 2> /dev/null | emit layers
drivers /sys/block/*d[a-z]*/device /sys/block/mmcblk*/device /sys/class/nvme/*/device | emit disk-drivers
drivers /sys/class/net/*/device | emit card-drivers
show /proc/modules | awk '/^(dm_|raid[0-9]|bcache )/ && $3 > 0 { print $1 }' | emit layer-drivers
grep -ls O /sys/module/*/taint | cut -d / -f 4 | emit external-drivers
echo "$login" | emit login
id -Gn "$login" | emit groups
echo "${SSH_CONNECTION-}" | emit connection
show "$(getent passwd "$login" | cut -d : -f 6)/.ssh/authorized_keys" | emit keys
ip -json -details address | emit links
ip -json -4 route show default | emit routes4
ip -json -6 route show default | emit routes6
for link in /sys/class/net/*/wireless; do echo "$link"; done | cut -d / -f 5 | emit wireless
