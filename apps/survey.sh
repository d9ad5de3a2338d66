# Prints what the survey reads from a host, in sections. It changes nothing.
section() { printf '\n@@ %s\n' "$1"; }
command -v nixos-generate-config > /dev/null || { echo "it does not run NixOS" >&2; exit 1; }

section hardware; nixos-generate-config --show-hardware-config
section links; ip -json -details address
section routes4; ip -json -4 route
section routes6; ip -json -6 route
section rules; { ip -4 rule; ip -6 rule; } | grep -vE 'from all lookup (local|main|default) *$' || true
section wireless; ls -d /sys/class/net/*/wireless 2> /dev/null | cut -d / -f 5
section resolvers; cat /run/systemd/resolve/resolv.conf /etc/resolv.conf 2> /dev/null || true
section ssh-port; echo "${SSH_CONNECTION##* }"
section host-id; od -A n -t x4 /etc/hostid 2> /dev/null || true

section boot-installer; grep -aoE 'install-(grub|systemd-boot)' /run/current-system/bin/switch-to-configuration || true
section grub-state; cat /boot/grub/state 2> /dev/null || true
section grub-entries; ls -d /boot/EFI/NixOS* /boot/efi/EFI/NixOS* /efi/EFI/NixOS* 2> /dev/null || true
section esp; bootctl --print-esp-path 2> /dev/null || true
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
