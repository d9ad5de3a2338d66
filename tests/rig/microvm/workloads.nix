# What a guest does besides answering HTTP. Guests with the same workload resume from the same snapshot.
#
#   install         commands that add its files to the initrd in root/; the guest starts /bin/workload
#   devices         QEMU's arguments for its devices
#   backends        the observer's socket → the arguments that connect these devices; null while the snapshot is taken
#   createVolumes   commands that create its missing images, as in microvm.nix
#   volumeList      the text of bin/blixard-volumes, or "" for a runner that does not list its volumes
#   migrates        whether the guest can migrate; ../pulses.py then observes it instead of ../observer.py
#   qemu            "oldest" for the oldest QEMU that Blixard supports
{ part, programs }:
let
  kernel = part "kernel";
  sftp = part "sftp";
  sqlite = part "sqlite";

  each = function: list: builtins.concatStringsSep "" (map function list);
  addProgram = name: file: "cp ${file} root/bin/${name}; chmod 755 root/bin/${name}";
  addCompiled = name: addProgram name (programs + "/${name}");
  addModules = directory: ''
    chmod -R u+w root/modules
    cp ${kernel}/${directory}/*.ko root/modules
    cat ${kernel}/${directory}/order >> root/modules/order
  '';
  drive =
    id:
    "-drive id=${id},format=raw,file=${id}.img,if=none,discard=unmap -device virtio-blk-device,drive=${id} ";
  truncate = sizeMiB: id: "/usr/bin/truncate -s ${toString sizeMiB}M '${id}.img'";
  disks = [
    "disk0"
    "disk1"
  ];
  rawVolumes =
    sizeMiB: ids:
    let
      entry = id: {
        image = "${id}.img";
        inherit sizeMiB;
        autoCreate = true;
      };
    in
    {
      createVolumes = each (id: "[ -e ${id}.img ] || ${truncate sizeMiB id}\n") ids;
      volumeList = each (id: "#: volume ${builtins.toJSON (entry id)}\n") ids;
    };
  port = "-device virtio-serial-device,max_ports=2 -device virtserialport,chardev=rig";
  # The port is connected in the snapshot too, because the guest cannot use it otherwise.
  portBackend =
    suffix: observer:
    if observer == null then
      "-chardev file,id=rig,path=port"
    else
      "-chardev socket,id=rig,path=${observer}.${suffix}";
  mobile =
    ids:
    rawVolumes 16 ids
    // {
      install = ''
        ${addModules "port-modules"}
        ${addCompiled "requests"}
        ${addCompiled "pulse"}
        ${addCompiled "records"}
        ${addProgram "workload" ./guest/mobile}
      '';
      devices = each drive ids + port;
      backends = portBackend "pulse";
      migrates = true;
    };

  # Serves an SQLite database on an ext4 volume at /cgi-bin/sql, and its files by SFTP.
  database = {
    install = ''
      ${addModules "ext4-modules"}
      cp ${sqlite}/bin/.sqlite3 root/bin/sqlite3
      cp -f ${sqlite}/lib/* ${sftp}/lib/* root/lib
      mkdir -p root/usr/lib
      cp ${sftp}/bin/.sftp-server root/usr/lib/sftp-server
      ${addProgram "sql" ./guest/sql}
      ${addProgram "workload" ./guest/database}
    '';
    devices = drive "data";
    backends = _: "";
    createVolumes = ''
      if [ ! -e data.img ]; then
        ${truncate 32 "data"}
        ${part "mke2fs"}/bin/mke2fs -q -t ext4 -E lazy_itable_init=0 data.img
      fi
    '';
    volumeList = "";
  };
in
{
  none = {
    install = "";
    devices = "-fsdev local,id=store,path=/nix/store,security_model=none,readonly=on -device virtio-9p-device,fsdev=store,mount_tag=store";
    backends = _: "";
    createVolumes = "";
    volumeList = "";
  };

  # Writes numbered records to two raw volumes; see ../ledger.py.
  ledger = rawVolumes 128 disks // {
    install = ''
      ${addModules "port-modules"}
      ${addCompiled "records"}
      ${addProgram "workload" ./guest/ledger}
    '';
    devices = each drive disks + port;
    backends = portBackend "ledger";
  };

  # Counts on two small volumes, which its runner does not list.
  counter = rawVolumes 8 disks // {
    install = ''
      ${addModules "ext4-modules"}
      ${addCompiled "count"}
      ${addProgram "workload" ./guest/counter}
    '';
    devices = each drive disks;
    backends = _: "";
    volumeList = "";
  };

  mobile = mobile [ ];
  # Writes the same records for a TCP client.
  mobileLedger = mobile disks;
  oldestLedger = mobile disks // {
    qemu = "oldest";
  };

  inherit database;
  mobileDatabase = database // {
    install = ''
      ${database.install}
      mv root/bin/workload root/bin/database
      ${(mobile [ ]).install}
      echo 'exec database' >> root/bin/workload
    '';
    devices = database.devices + port;
    inherit (mobile [ ]) backends migrates;
  };
}
