#!/nix/store/bash/bin/bash
if ! [ -e root.img ] || ! [ -e cloud-init.disk ]; then
  echo "this host's Blixard is too old to create the VM's disks: upgrade it" >&2
  exit 1
fi
exec -a microvm@appliance-0 /nix/store/qemu-host-cpu-only/bin/qemu-system-x86_64 \
  -nodefaults -no-user-config -display none -sandbox on \
  -name appliance-0 \
  -uuid 5549c6b2-90e6-a7f6-e463-7c6ad5ef9023 \
  -machine pc-q35-10.0 \
  -accel kvm \
  -cpu qemu64,+spec-ctrl,+ssbd,+md-clear,+pcid,+ibpb,+amd-ssbd,+x2apic,+aes,+pclmulqdq,+popcnt,+pni,+sse4.1,+sse4.2,+ssse3 \
  -smp '2,sockets=1,cores=2,threads=1' \
  -m 512M \
  -qmp unix:appliance-0.sock,server=on,wait=off \
  -chardev stdio,id=stdio,signal=off -serial chardev:stdio \
  -device pvpanic -action panic=exit-failure \
  -device VGA,addr=0x2 -vnc unix:blixard-vnc.sock \
  -device qemu-xhci,addr=0x3,p2=15,p3=15 -device usb-tablet \
  -device virtio-serial-pci,addr=0x4 \
  -chardev socket,id=guest-agent,path=blixard-guest-agent.sock,server=on,wait=off \
  -device virtserialport,chardev=guest-agent,name=org.qemu.guest_agent.0 \
  -device virtio-rng-pci,addr=0x5 \
  -drive 'if=none,id=root,format=raw,discard=unmap,werror=stop,file=root.img' \
  -device 'virtio-blk-pci,addr=0x10,drive=root,serial=root,bootindex=1' \
  -drive 'if=none,id=cloud-init,format=raw,readonly=on,file=cloud-init.disk' \
  -device 'virtio-blk-pci,addr=0x1e,drive=cloud-init,serial=blixard-cloud-init' \
  -netdev 'tap,id=net0,ifname=vm-appliance-0,script=no,downscript=no,vhost=on,queues=2' \
  -device 'virtio-net-pci,addr=0x8,netdev=net0,mac=02:d7:16:07:ba:00,romfile=,mq=on,vectors=6'
