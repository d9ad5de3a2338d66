# Real microVMs without nixpkgs: a runner for each guest, with the runner contract of microvm.nix.
#
#   bin/microvm-run        becomes the hypervisor; sockets are relative to the working directory
#   bin/microvm-shutdown   requests a guest shutdown
#   bin/tap-up, tap-down   as in microvm.nix, for hosts that use them
#   share/microvm/         hypervisor, tap-interfaces, tap-flags, system
#
# QEMU emulates the CPU (TCG) even if KVM is available, so that a test behaves the same everywhere.
{
  # Directories of programs: busybox, dropbear, kernel, mke2fs, oldest, qemu, sftp, socat, sqlite (see ../image.py).
  parts,
  # The directory of guest/*.c, compiled.
  programs,
  # { <instance> = { address, mac, tap, memoryMiB, observer, share, workload }; }: observer is a socket that stays connected
  # while the guest runs, share is a host directory or "", and workload is a name in workloads.nix.
  guests,
}:
let
  part =
    name:
    builtins.path {
      inherit name;
      path = parts + "/${name}";
    };
  busybox = part "busybox";
  dropbear = part "dropbear";
  kernel = part "kernel";
  socat = part "socat";

  workloads = import ./workloads.nix { inherit part programs; };

  build =
    name: environment: script:
    derivation (
      environment
      // {
        inherit name;
        system = builtins.currentSystem;
        builder = "${busybox}/bin/busybox";
        args = [
          "sh"
          "-euc"
          ''
            export PATH=$PWD/bin
            ${busybox}/bin/busybox mkdir bin
            ${busybox}/bin/busybox --install -s bin
            ${script}
          ''
        ];
      }
    );

  # Sorted names, no timestamps and no inode numbers make the build reproducible.
  initrd =
    workload:
    build "guest-initrd" { } ''
      mkdir -p root/bin root/etc/acpi/PWRF root/proc root/sys root/dev root/tmp root/var/log root/www/cgi-bin
      cp ${busybox}/bin/busybox root/bin/busybox
      ln -s busybox root/bin/sh
      cp -r ${kernel}/modules root/modules
      mkdir -p root/etc/dropbear root/root/.ssh root/lib
      cp ${dropbear}/bin/.dropbear root/bin/dropbear
      cp ${dropbear}/lib/* root/lib
      ln -s lib root/lib64
      echo 'root::0:0::/root:/bin/sh' > root/etc/passwd
      cp ${./guest/init} root/init
      cp ${./guest/inittab} root/etc/inittab
      cp ${./guest/stop} root/bin/stop
      cp ${./guest/init-answers} root/www/cgi-bin/init
      cp ${programs + "/identity"} root/bin/identity
      chmod 755 root/init root/bin/identity root/bin/stop root/www/cgi-bin/init
      ln -s /bin/stop root/etc/acpi/PWRF/00000080
      ${workload.install}
      cd root
      find . -exec touch -h -d @1 '{}' +
      mkdir $out
      find . | sort | cpio -o -H newc -R 0:0 --ignore-devno --renumber-inodes | gzip -n -1 > $out/initrd
    '';

  # The guest system, which is the same for all guests. A switch to it is recorded in /www/system.
  system = build "guest-system" { } ''
    mkdir -p $out/bin
    printf '#!/bin/sh\necho first > /www/system\n' > $out/bin/switch-to-configuration
    chmod 555 $out/bin/switch-to-configuration
  '';

  # The emulated guest. It reads its per-instance settings from the firmware file opt/vm.
  #
  # Its clocks count instructions (-icount), because it calibrates one clock against another at boot. On a loaded machine,
  # the calibration would be wrong, and timers would fire far too late or never. The time-stamp counter then runs at
  # 1 GHz, which must be passed to a guest without a PIT. If the CPU reports an always-running timer (arat), an idle guest
  # stops its tick and uses a tenth of the CPU time.
  #
  # The rate is fixed. QEMU would lower it for a guest that was frozen or starved, until timer interrupts took all its time.
  machine =
    workload: memoryMiB: parameters:
    let
      clock = "no_timer_check tsc_early_khz=1000000 lpj=2000000";
      fast = "quiet mitigations=off nokaslr apparmor=0 cryptomgr.notests";
    in
    ''
      ${part (workload.qemu or "qemu")}/bin/qemu-system-x86_64 \
        -M microvm,acpi=on,pcie=off,pit=off,pic=off,rtc=on -accel tcg,tb-size=32 -icount shift=2 \
        -cpu qemu64,+arat -m ${toString memoryMiB}M -smp 1 -nodefaults -no-user-config -no-reboot -nographic \
        -kernel ${kernel}/vmlinux -initrd ${initrd workload}/initrd -append "console=ttyS0 reboot=t panic=-1 ${clock} ${fast}${parameters}" \
        ${workload.devices} \
        -chardev stdio,id=stdio,signal=off -serial chardev:stdio -device virtio-rng-device -device i8042 \
        -device virtio-net-device,netdev=net0'';

  # `is` is the text in opt/vm. Its length is fixed, because it cannot change in a VM snapshot.
  # The script computes nothing, so that the guest gets the same view as a runner of microvm.nix.
  firmware =
    is:
    let
      spaces = count: builtins.concatStringsSep "" (builtins.genList (_: " ") count);
      expanded = builtins.replaceStrings [ "$boot" ] [ (spaces 36) ] is;
    in
    ''-fw_cfg "name=opt/vm,string=${is}${spaces (100 - builtins.stringLength expanded)}"'';

  # The disk with this run's key is not a real disk here, because the disks of a VM snapshot cannot change.
  login = "-fw_cfg name=opt/io.systemd.credentials/blixard-login,file=login.pub";
  noLogin = "printf '%4095s\\n' > login.pub";
  credentials = "-fw_cfg name=opt/credentials,file=credentials.disk";
  noCredentials = "rm -f credentials.disk; printf '%8191s\\n' > credentials.disk";

  # The virtiofs daemon maps the guest's memory.
  shareDevice =
    memoryMiB: socket:
    "-object memory-backend-memfd,id=memory,size=${toString memoryMiB}M,share=on -machine memory-backend=memory "
    + "-global virtio-mmio.force-legacy=false "
    + "-chardev socket,id=share,path=${socket} -device vhost-user-fs-device,chardev=share,tag=data";

  # An emulated boot takes four seconds. So one guest boots here until it needs its identity, and all other guests resume
  # from that snapshot.
  booted =
    workload: memoryMiB: hasShare:
    let
      serveShare = ''
        /usr/bin/virtiofsd --sandbox=none --shared-dir=. --socket-path=share &
        until [ -S share ]; do kill -0 $!; sleep 0.1; done
      '';
      shared = if hasShare then shareDevice memoryMiB "share" else "";
    in
    build "guest-booted" { } ''
      mkdir $out
      ${if hasShare then serveShare else ""}
      ${workload.createVolumes}
      ${noLogin}
      ${noCredentials}
      ${machine workload memoryMiB ""} ${workload.backends null} ${shared} -netdev hubport,id=net0,hubid=0 ${firmware "-"} ${login} ${credentials} -qmp unix:qmp,server,nowait < /dev/null > console &
      guest=$!
      until grep -q 'guest waits' console; do
        kill -0 $guest || { cat console; exit 1; }
        sleep 0.1
      done
      ask() { printf '{"execute":"qmp_capabilities"}\n%s\n' "$1" | ${socat}/bin/socat -t 1 - UNIX:qmp; }
      ask '{"execute":"migrate","arguments":{"uri":"exec:cat > '$out'/state"}}'
      until ask '{"execute":"query-migrate"}' | tee answer | grep -q '"status": "completed"'; do
        if grep '"status": "failed"' answer; then exit 1; fi
      done
      kill $guest
    '';

  socketOf = instance: "/run/blixard-shares/${instance}-data.sock";

  run =
    instance:
    {
      address,
      mac,
      tap,
      memoryMiB,
      observer,
      share,
      ...
    }@guest:
    let
      workload = workloads.${guest.workload};
      # QEMU announces the device's MAC address when a snapshot resumes, and the host would look for a guest at any other.
      hypervisor = machine workload memoryMiB " init=${system}/init" + ",mac=${mac}";
      shared = if share == "" then "" else shareDevice memoryMiB (socketOf instance);
      snapshot = "${booted workload memoryMiB (share != "")}/state";
      migrates = workload.migrates or false;
      # A runner that passes -incoming does not migrate, so a guest that should gets it through the script's arguments.
      resumes = if migrates then ''"$@"'' else "-incoming file:${snapshot}";
      # Scenarios add devices to a guest that migrates with a share, so that one boots normally.
      chooseStart =
        if migrates && share == "" then
          ''[ -n "''${BLIXARD_INCOMING-}" ] || set -- -incoming file:${snapshot}''
        else
          "";
      observed =
        if migrates then
          ""
        else
          "-chardev socket,id=observer,path=${observer} -mon chardev=observer,mode=control";
    in
    ''
      #!/bin/sh
      set -eu
      read -r boot < /proc/sys/kernel/random/uuid
      ${workload.createVolumes}
      [ -e login.pub ] || ${noLogin}
      [ -e credentials.disk ] || { ${noCredentials}; }
      ${chooseStart}
      exec ${hypervisor} -name ${instance} ${firmware "${instance} ${address} ${mac} $boot"} ${login} ${credentials} \
        -netdev tap,id=net0,ifname=${tap},script=no,downscript=no -qmp unix:${instance}.sock,server,nowait \
        ${observed} ${workload.backends observer} ${shared} ${resumes}
    '';

  # Like microvm.nix's script, this presses the power button, and then polls the monitor until QEMU has exited.
  shutdown = instance: ''
    #!/bin/sh
    [ -S ${instance}.sock ] || exit 0
    (
      echo '{"execute":"qmp_capabilities"}'
      echo '{"execute":"system_powerdown"}'
    ) | ${socat}/bin/socat STDIO UNIX:${instance}.sock,shut-none
    while ${socat}/bin/socat -u /dev/null UNIX:${instance}.sock 2>/dev/null; do
      sleep 1
    done
  '';

  tapUp = tap: ''
    #!/bin/sh
    set -eu
    /usr/bin/ip tuntap add dev ${tap} mode tap user blixard-vm vnet_hdr
    /usr/bin/ip link set ${tap} up
  '';
  tapDown = tap: ''
    #!/bin/sh
    /usr/bin/ip tuntap del dev ${tap} mode tap
  '';

  runner =
    instance: guest:
    build "microvm-qemu-${instance}"
      {
        run = run instance guest;
        shutdown = shutdown instance;
        inherit (workloads.${guest.workload}) volumeList;
        tapUp = tapUp guest.tap;
        tapDown = tapDown guest.tap;
      }
      ''
        mkdir -p $out/bin $out/share/microvm
        printf '%s' "$run" > $out/bin/microvm-run
        printf '%s' "$shutdown" > $out/bin/microvm-shutdown
        printf '%s' "$tapUp" > $out/bin/tap-up
        printf '%s' "$tapDown" > $out/bin/tap-down
        [ -z "$volumeList" ] || printf '%s' "$volumeList" > $out/bin/blixard-volumes
        chmod 555 $out/bin/*
        echo qemu > $out/share/microvm/hypervisor
        echo vnet_hdr > $out/share/microvm/tap-flags
        echo ${guest.tap} > $out/share/microvm/tap-interfaces
        ln -s ${system} $out/share/microvm/system
        if [ -n "${guest.share}" ]; then
          mkdir -p $out/share/microvm/virtiofs/data
          echo ${socketOf instance} > $out/share/microvm/virtiofs/data/socket
          echo ${guest.share} > $out/share/microvm/virtiofs/data/source
        fi
      '';
in
builtins.mapAttrs runner guests
