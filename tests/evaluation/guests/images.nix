# Cases for ../guests.nix: guests from disk images.
{ lib, pkgs, ... }:
let
  source = pkgs.writeText "disk.qcow2" "";
  withImage = image: options: {
    vm = {
      image = {
        inherit source;
      }
      // image;
      memoryMiB = 2048;
    }
    // options;
  };
  refused =
    words: image: options:
    withImage image options // { refused = words; };
  # `holds` is given the manifest's entry, and the files of each replica's runner.
  honoured =
    image: options: holds:
    withImage image options
    // {
      holds =
        { entry, host, ... }:
        holds entry (map (runner: runner.files) host.services.blixard.vms.web.runners);
    };
  has = text: file: lib.hasInfix text file;
  run = replicas: (lib.head replicas)."bin/microvm-run";
  static = interface: {
    cloudInit = { };
    interfaces = [ interface ];
  };
  stick = serials: {
    id = "10c4:ea60";
    inherit serials;
  };
  beside = image: options: { host.services.blixard.vms.other = (withImage image options).vm; };
in
lib.mapAttrs (_: case: case // { isX86Only = true; }) {
  "an image with cloud-init gets addresses, and can migrate" =
    honoured { cloudInit.users = [ { name = "ada"; } ]; } { migration.live = "always"; }
      (
        entry: replicas:
        entry.diskMiB == 10241
        && entry.vcpus == 1
        && entry.addresses == [ "default" ]
        && has "-machine pc-q35-10.0" (run replicas)
        && has "\"ada\"" (lib.head replicas)."share/cloud-init/user-data"
      );
  "an image without cloud-init has neither its disk nor addresses" =
    honoured { firmware = "bios"; } { }
      (
        entry: replicas:
        !(entry ? addresses)
        && entry.diskMiB == 10240
        && !has "cloud-init" (run replicas)
        && !has "pflash" (run replicas)
      );
  "the replicas of an image differ in their identity" =
    honoured { cloudInit = { }; } { replicas = 2; }
      (
        _: replicas:
        lib.all (file: lib.allUnique (map (files: files.${file}) replicas)) [
          "bin/blixard-addresses"
          "share/cloud-init/meta-data"
          "share/microvm/tap-interfaces"
        ]
      );
  "a disk keeps its address without the one before it" = honoured {
    extraDisks.disk2.sizeMiB = 5;
  } { } (entry: replicas: entry.diskMiB == 10246 && has "addr=0x12,drive=disk2" (run replicas));
  "a boot disk without a source or an installer must be imported" = honoured { source = null; } { } (
    _: replicas: has "\"imported\":true" (lib.head replicas)."bin/blixard-volumes"
  );
  "an installer starts with an empty disk" =
    honoured
      {
        source = null;
        cdrom = source;
      }
      { }
      (
        _: replicas:
        has "\"imported\":false" (lib.head replicas)."bin/blixard-volumes" && has "ide-cd" (run replicas)
      );
  "an image's bridges and secret user data are needs" =
    honoured
      {
        interfaces = [
          { }
          { bridge = "br-wan"; }
        ];
        cloudInitFile = "/run/secrets/user-data";
      }
      { }
      (
        entry: replicas:
        entry.needs == [
          "bridge:br-wan"
          "file:/run/secrets/user-data"
        ]
        && !(lib.head replicas ? "share/cloud-init/user-data")
      );
  "an image has the cluster's CPU model" =
    honoured { } { } (_: replicas: has "-cpu EPYC-Rome" (run replicas))
    // {
      host.services.blixard.cpuModel = "EPYC-Rome";
    };
  "an image has its own CPU model" =
    honoured { } { cpuModel = null; } (_: replicas: has "-cpu host" (run replicas))
    // {
      host.services.blixard.cpuModel = "EPYC-Rome";
    };
  "a disk with large sectors is declared and checked with them" =
    withImage { sectorSize = 4096; } { }
    // {
      host.services.blixard.package = pkgs.hello;
      holds =
        { host, ... }:
        let
          inherit (lib.head host.services.blixard.vms.web.runners) files;
        in
        has "logical_block_size=4096" files."bin/microvm-run"
        && has "\"sectorSize\":4096" files."bin/blixard-volumes"
        && has "--sector-size 4096 --firmware uefi" (lib.head host.services.blixard.parts.web.imageChecks)
        .buildCommand;
    };
  "large sectors with a BIOS" = refused "BIOS cannot boot" {
    sectorSize = 4096;
    firmware = "bios";
  } { };
  "large sectors on SATA" = refused "only 512-byte" {
    sectorSize = 4096;
    diskBus = "sata";
  } { };
  "a static address replaces the cluster's, and is known to firewalls" =
    withImage (static { addresses = [ "172.20.0.5/24" ]; }) { }
    // {
      holds =
        { entry, host, ... }:
        !(entry ? addresses)
        && host.services.blixard.rendered.manifest.firewalls.web.addresses == [ "172.20.0.5" ];
    };
  "a static address without cloud-init" = refused "only through cloud-init" {
    interfaces = [ { addresses = [ "172.20.0.5/24" ]; } ];
  } { };
  "replicas with one static address" = refused "cannot all have the address" (static {
    addresses = [ "172.20.0.5/24" ];
  }) { replicas = 2; };
  "a server's address" = refused "belongs to a host" (static { addresses = [ "10.0.0.1/24" ]; }) { };
  "a VM on every host ignores the cluster's number of copies" =
    withImage { } { placement.everywhere = true; }
    // {
      host.services.blixard.volumes.replicas = 2;
      holds = { entry, ... }: !(entry ? volumes);
    };
  "a broadcast address" = refused "broadcast" (static { addresses = [ "172.20.0.255/24" ]; }) { };
  "a broadcast address as the gateway" = refused "the gateway 172.20.0.255" (static {
    addresses = [ "172.20.0.5/24" ];
    gateway = [ "172.20.0.255" ];
  }) { };
  "a gateway outside the subnet gets a route" =
    honoured
      (static {
        addresses = [ "172.20.0.5/32" ];
        gateway = [ "172.21.0.1" ];
      })
      { }
      (
        _: replicas:
        lib.all (text: lib.any (has text) (lib.attrValues (lib.head replicas))) [
          "172.21.0.1/32"
          "add default via 172.21.0.1 dev eth0"
        ]
      );
  "a gateway without an address" = refused "no static address" (static {
    gateway = [ "172.20.0.1" ];
  }) { };
  "a static address in a range" =
    refused "in the range" (static { addresses = [ "172.20.0.5/24" ]; }) { }
    // {
      host.services.blixard.networks.br-lab.addresses = [ "172.20.0.2-172.20.0.9/24" ];
    };
  "two VMs with one static address" =
    refused "both have the address" (static { addresses = [ "fd07::5/64" ]; }) { }
    // beside (static { addresses = [ "FD07:0::5/64" ]; }) { };
  "a USB device is a need, and its hosts grant it" =
    withImage {
      usb = [
        "1A86:55D4"
        (stick [
          "a"
          "b:1"
        ])
      ];
    } { }
    // beside { usb = [ (stick [ "c" ]) ]; } { }
    // {
      holds =
        { entry, host, ... }:
        entry.needs == [
          "usb:1a86:55d4"
          "usb:10c4:ea60:a,b:1"
        ]
        && has "==\"55d4\", OWNER" host.services.udev.extraRules;
    };
  "two VMs with one USB device" =
    refused "two declarations" { usb = [ (stick [ "a" ]) ]; } { }
    // beside { usb = [ (stick [ ]) ]; } { };
  "one USB device twice" = refused "two declarations" { usb = lib.replicate 2 "10c4:ea60"; } { };
  "replicas with one USB device" = refused "cannot share" { usb = [ "10c4:ea60" ]; } {
    replicas = 2;
  };
  "a USB device that must migrate" = refused "stays on its host" { usb = [ "10c4:ea60" ]; } {
    migration.live = "always";
  };
  "queues on an Intel card" = refused "only virtio" {
    netQueues = 2;
    interfaces = [ { model = "e1000"; } ];
  } { vcpus = 2; };
  "each image is checked by the build" = withImage { cdrom = source; } { } // {
    holds = { host, ... }: lib.length host.services.blixard.parts.web.imageChecks == 2;
  };
  "an image with saved files" = refused "savedFiles applies only" { } {
    savedFiles = [ "/etc/key" ];
  };
  "an image on shared storage" = refused "sharedStorage applies only" { } {
    sharedStorage.mountPoint = "/mnt/vms";
  };
  "an image with live updates" = refused "\"live\" applies only" { } { updatePolicy = "live"; };
  "an image under Firecracker" = refused "only under QEMU" { } { hypervisor = "firecracker"; };
  "an image on aarch64" = refused "only on x86_64" { } { system = "aarch64-linux"; };
  "an image with diskMiB" = refused "set image.sizeMiB" { } { diskMiB = 5; };
  "an image with a host name but no cloud-init" = refused "only through cloud-init" { } {
    hostName = "mail";
  };
  "an image outside the store" = refused "not in the Nix store" { source = "/srv/disk.img"; } { };
  "an image with an unknown disk" = refused "disk1 to disk5" { extraDisks.data.sizeMiB = 1; } { };
  "an image with a future machine type" = refused "newer than QEMU" { machine = "pc-q35-99.0"; } { };
  "an image with a removed machine type" = refused "too old" { machine = "pc-i440fx-2.1"; } { };
  "an image with a numeric password" = refused "password in" { cloudInit.password = 123456; } { };
  "an image with a plain passwd" = refused "passwd in" {
    cloudInit.users = [ { passwd = "hunter2"; } ];
  } { };
  "an image with hashed passwords" = withImage {
    cloudInit.chpasswd.list = "root:$6$a$b\nada:RANDOM\n";
  } { };
  "replicas with one UUID" = refused "same image.uuid" {
    uuid = "6b1f3c52-0d7e-4a19-9c44-52a0e1d7b3f8";
  } { replicas = 2; };
  "an image with a plain password" = refused "world-readable" {
    cloudInit.users = [
      "default"
      { plain_text_passwd = "x"; }
    ];
  } { };
  "an image with two sources of user data" = refused "both provide" {
    cloudInit = { };
    cloudInitFile = "/run/x";
  } { };
  "an image with one MAC address twice" = refused "web-0 repeats the MAC address" {
    interfaces = lib.replicate 2 { mac = "02:00:00:00:00:01"; };
  } { };
}
