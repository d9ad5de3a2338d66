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
in
{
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
  "each image is checked by the build" = withImage { cdrom = source; } { } // {
    holds = { host, ... }: lib.length host.services.blixard.imageChecks == 2;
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
