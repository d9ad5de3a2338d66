set -eu
[ -e /srv/files ] || { echo 'blixard: cannot start pinned-0: alpha has no /srv/files' >&2; exit 1; }
[ -e /dev/sdb ] || { echo 'blixard: cannot start pinned-0: alpha has no /dev/sdb' >&2; exit 1; }
[ -e /sys/bus/pci/devices/0000:01:00.0 ] || { echo 'blixard: cannot start pinned-0: alpha has no /sys/bus/pci/devices/0000:01:00.0' >&2; exit 1; }
[ -e /sys/bus/pci/devices/0000:01:00.0/iommu_group ] || { echo 'blixard: cannot start pinned-0: alpha has no IOMMU for the PCI device 0000:01:00.0; enable VT-d or AMD-Vi in its firmware, and on Intel add intel_iommu=on to boot.kernelParams' >&2; exit 1; }
/nix/store/coreutils/bin/chown blixard-vm:blixard-vm /dev/sdb
/nix/store/systemd/bin/udevadm trigger --settle --subsystem-match=usb
cd /sys/bus/pci/devices/0000:01:00.0
echo vfio-pci > driver_override
if [ ! driver -ef /sys/bus/pci/drivers/vfio-pci ]; then
  [ ! -e driver ] || echo 0000:01:00.0 > driver/unbind
  echo 0000:01:00.0 > /sys/bus/pci/drivers_probe
fi
group=$(/nix/store/coreutils/bin/readlink iommu_group)
/nix/store/coreutils/bin/chown blixard-vm:blixard-vm "/dev/vfio/${group##*/}"
