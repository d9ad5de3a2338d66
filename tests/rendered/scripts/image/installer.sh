#!/nix/store/bash/bin/bash
if ! [ -e root.img ]; then
  echo "this host's Blixard is too old to create the VM's disks: upgrade it" >&2
  exit 1
fi
exec -a microvm@installer-0 /nix/store/qemu-host-cpu-only/bin/qemu-system-x86_64 \
  -nodefaults -no-user-config -display none -sandbox on \
  -name installer-0 \
  -uuid 9728a796-0eb3-41cf-fdad-ddd7b3a8f9f8 \
  -machine pc-q35-10.0 \
  -accel 'tcg,tb-size=128' \
  -cpu qemu64 \
  -smp '1,sockets=1,cores=1,threads=1' \
  -m 32M \
  -qmp unix:installer-0.sock,server=on,wait=off \
  -chardev stdio,id=stdio,signal=off -serial chardev:stdio \
  -device pvpanic -action panic=exit-failure \
  -device VGA,addr=0x2 -vnc unix:blixard-vnc.sock \
  -device qemu-xhci,addr=0x3 -device usb-tablet \
  -device virtio-serial-pci,addr=0x4 \
  -chardev socket,id=guest-agent,path=blixard-guest-agent.sock,server=on,wait=off \
  -device virtserialport,chardev=guest-agent,name=org.qemu.guest_agent.0 \
  -device virtio-rng-pci,addr=0x5 \
  -device 'ahci,id=sata,addr=0x6' \
  -drive 'if=none,id=root,format=raw,discard=unmap,werror=stop,file=root.img' \
  -device 'ide-hd,bus=sata.0,drive=root,serial=root,bootindex=1' \
  -drive 'if=none,id=cdrom,format=raw,readonly=on,file=/nix/store/source' \
  -device 'ide-cd,bus=ide.1,drive=cdrom,bootindex=2' \
  -netdev 'tap,id=net0,ifname=vm-installer-0,script=no,downscript=no' \
  -device 'e1000e,addr=0x8,netdev=net0,mac=02:98:49:32:37:00,romfile='
