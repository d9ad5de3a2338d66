# shellcheck shell=sh
# Prints what the survey reads from a host, in sections. It changes nothing.
section() { printf '\n@@ %s\n' "$1"; }
command -v nixos-generate-config > /dev/null || { echo "it does not run NixOS, or lacks nixos-generate-config" >&2; exit 1; }

system=/run/current-system
units=/etc/systemd/system
# Prints those of the files that exist.
contents() { for file; do [ ! -e "$file" ] || { cat "$file"; echo; }; done; }
first_fields() { contents "$1" | sed -nE 's/^\s*([^#[:space:]]\S*).*/\1/p'; }
resolvers() { contents /run/systemd/resolve/resolv.conf /etc/resolv.conf; }
host_keys() {
  contents /etc/ssh/sshd_config | sed -nE 's/^\s*HostKey[ =]+"?([^"]*[^" ])"?\s*$/\1/Ip' | while read -r key; do
    readlink -e "$key" || true
  done
}

section hardware; nixos-generate-config --show-hardware-config --no-filesystems
section fstab; contents /etc/fstab
section fstab-devices
first_fields /etc/fstab | while read -r source; do
  device=$(printf '%s\n' "$source" | sed 's/\\040/ /g')
  case $device in
    /dev/*) ;;
    *ID=* | *LABEL=*) device=$(findfs "$device" 2> /dev/null) || continue ;;
    *) continue ;;
  esac
  printf '%s %s\n' "$source" "$(readlink -e "$device")"
done
section mount-units; contents "$units"/*.mount | sed -n 's/^Where=//p'
section block-devices; lsblk --json --paths --output NAME,KNAME,TYPE,TRAN,FSTYPE,UUID,LABEL,MOUNTPOINTS || true
section mapper-targets; [ ! -d /sys/module/dm_mod ] || dmsetup table | cut -d ' ' -f 1,4
section nvme-transports; contents /sys/class/nvme/*/transport
section crypttab; first_fields /etc/crypttab
section mdstat; contents /proc/mdstat
section mdadm; contents /etc/mdadm.conf
section host-name; uname -n
section zfs-imports; ls -d "$units"/zfs-import.target.*/zfs-import-*.service 2> /dev/null || true
section zfs-devices; ! command -v zpool > /dev/null || [ ! -e /dev/zfs ] || LC_ALL=C zpool status -P
section zfs-encryption; [ ! -e /dev/zfs ] || zfs list -H -o encryptionroot | sort -u

section kernel-params; contents $system/kernel-params
section initrd-secrets; grep -ls 'mkdir -p .*/[.]initrd-secrets/' $system/append-initrd-secrets || true
section extra-initrds; grep -ls org.nixos.extra-initrd $system/boot.json || true
# After a systemd initrd, init is systemd itself.
section scripted-initrd; [ ! -e $system/initrd ] || [ "$(head -c 2 $system/init)" != '#!' ] || echo yes
section external-drivers; grep -ls O /sys/class/net/*/device/driver/module/taint | cut -d / -f 5
section changed-since-boot
for name in etc/fstab kernel-params; do
  [ "$(contents /run/booted-system/$name)" = "$(contents $system/$name)" ] || echo $name
done

section links; ip -json -details address
section routes4; ip -json -4 route
section routes6; ip -json -6 route
section rules; { ip -4 rule; ip -6 rule; } | grep -vE 'from all lookup (local|main|default) *$' || true
section wireless; for path in /sys/class/net/*/wireless; do [ ! -e "$path" ] || echo "$path"; done | cut -d / -f 5
section resolvers; resolvers
section resolver-routes
resolvers | sed -nE 's/^nameserver\s+([0-9a-fA-F.:]+).*/\1/p' | while read -r server; do
  printf '%s %s\n' "$server" "$(ip -oneline route get "$server" 2> /dev/null)"
done
section ssh-port; echo "${SSH_CONNECTION##* }"
section ssh-host-keys; host_keys
section mounted-host-keys; host_keys | while read -r key; do ! mountpoint -q "$key" || printf '%s\n' "$key"; done
section host-id; od -A n -t x4 /etc/hostid 2> /dev/null || true

switch=$system/bin/switch-to-configuration
installer=$(grep -saoE '/nix/store/[0-9a-z]+-install-(grub|systemd-boot)[.]sh' $switch | head -n 1)
section boot-installer; grep -saoE 'install-(grub|systemd-boot)' $switch | head -n 1
section boot-script; contents "$installer"
section grub-configs; contents "$installer" | grep -oE '/nix/store/[0-9a-z]+-grub-config[.]xml' | xargs -r cat
section grub-state; cat /boot/grub/state 2> /dev/null || true
section grub-entries; ls -d /boot/EFI/NixOS* /boot/efi/EFI/NixOS* /efi/EFI/NixOS* 2> /dev/null || true
section esp; bootctl --print-esp-path 2> /dev/null || true
section xbootldr; bootctl --print-boot-path 2> /dev/null || true
section state-versions; grep -rhE --include '*.nix' '^[^#]*system[.]stateVersion *=' /etc/nixos/ 2> /dev/null || true
section release; sed -n 's/^VERSION_ID=//p' /etc/os-release | tr -d '"'
section users; cat /var/lib/nixos/declarative-users 2> /dev/null || true
section passwd; cut -d : -f 1,3 /etc/passwd

section architecture; uname -m
section cpus; nproc
section cpu-model; grep -m 3 -E '^(vendor_id|cpu family|model)\s*:' /proc/cpuinfo || true
section memory-kib; sed -n 's/^MemTotal: *\([0-9]*\).*/\1/p' /proc/meminfo
section disk-mib; df -m --output=avail /var/lib /var/lib/blixard 2> /dev/null | tail -n 1
section hypervisor; systemd-detect-virt --vm || true
section kvm; ls /dev/kvm 2> /dev/null || true
