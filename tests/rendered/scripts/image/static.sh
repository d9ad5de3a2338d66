#!/nix/store/bash/bin/bash
if ! [ -e root.img ] || ! [ -e cloud-init.disk ]; then
  echo "this host's Blixard is too old to create the VM's disks: upgrade it" >&2
  exit 1
fi
exec -a microvm@static-0 /nix/store/qemu-host-cpu-only/bin/qemu-system-x86_64 \
  -nodefaults -no-user-config -display none -sandbox on \
  -name static-0 \
  -uuid 82768687-b47c-106d-6ac6-dfe549c731e6 \
  -machine pc-q35-10.0 \
  -accel 'tcg,tb-size=128' \
  -cpu qemu64 \
  -smp '1,sockets=1,cores=1,threads=1' \
  -m 768M \
  -qmp unix:static-0.sock,server=on,wait=off \
  -chardev stdio,id=stdio,signal=off -serial chardev:stdio \
  -device pvpanic -action panic=exit-failure \
  -device VGA,addr=0x2 -vnc unix:blixard-vnc.sock \
  -device qemu-xhci,addr=0x3 -device usb-tablet \
  -device virtio-serial-pci,addr=0x4 \
  -chardev socket,id=guest-agent,path=blixard-guest-agent.sock,server=on,wait=off \
  -device virtserialport,chardev=guest-agent,name=org.qemu.guest_agent.0 \
  -device virtio-rng-pci,addr=0x5 \
  -drive 'if=pflash,unit=0,format=raw,readonly=on,file=/nix/store/OVMF/FV/OVMF_CODE.fd' \
  -drive 'if=pflash,unit=1,format=raw,file=efivars.img' \
  -drive 'if=none,id=root,format=raw,discard=unmap,werror=stop,file=root.img' \
  -device 'virtio-blk-pci,addr=0x10,drive=root,serial=root,bootindex=1' \
  -drive 'if=none,id=cloud-init,format=raw,readonly=on,file=cloud-init.disk' \
  -device 'virtio-blk-pci,addr=0x1e,drive=cloud-init,serial=blixard-cloud-init' \
  -netdev 'tap,id=net0,ifname=vm-static-0,script=no,downscript=no' \
  -device 'virtio-net-pci,addr=0x8,netdev=net0,mac=02:3a:ae:d5:1c:00,romfile='
