#!/nix/store/bash/bin/bash
if ! [ -e root.img ]; then
  echo "this host's Blixard is too old to create the VM's disks: upgrade it" >&2
  exit 1
fi
exec -a microvm@imported-0 /nix/store/qemu-host-cpu-only/bin/qemu-system-x86_64 \
  -nodefaults -no-user-config -display none -sandbox on \
  -name imported-0 \
  -uuid 82a10070-5ca1-d790-2b19-c823fbbfb2f0 \
  -machine pc-i440fx-10.0 \
  -accel 'tcg,tb-size=128' \
  -cpu qemu64 \
  -smp '1,sockets=1,cores=1,threads=1' \
  -m 32M \
  -qmp unix:imported-0.sock,server=on,wait=off \
  -chardev stdio,id=stdio,signal=off -serial chardev:stdio \
  -device pvpanic -action panic=exit-failure \
  -device VGA,addr=0x2 -vnc unix:blixard-vnc.sock \
  -device qemu-xhci,addr=0x3 -device usb-tablet \
  -device virtio-serial-pci,addr=0x4 \
  -chardev socket,id=guest-agent,path=blixard-guest-agent.sock,server=on,wait=off \
  -device virtserialport,chardev=guest-agent,name=org.qemu.guest_agent.0 \
  -device virtio-rng-pci,addr=0x5 \
  -device 'virtio-scsi-pci,id=scsi,addr=0x6' \
  -drive 'if=none,id=root,format=raw,discard=unmap,werror=stop,file=root.img' \
  -device 'scsi-hd,bus=scsi.0,scsi-id=0,drive=root,serial=root,bootindex=1' \
  -drive 'if=none,id=disk1,format=raw,discard=unmap,werror=stop,file=disk1.img' \
  -device 'scsi-hd,bus=scsi.0,scsi-id=1,drive=disk1,serial=disk1' \
  -netdev 'tap,id=net0,ifname=vm-imported-0,script=no,downscript=no' \
  -device 'virtio-net-pci,addr=0x8,netdev=net0,mac=02:6b:67:05:e4:00,romfile='
