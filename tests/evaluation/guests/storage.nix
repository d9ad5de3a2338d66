# Cases for ../guests.nix: shares and volumes.
{ lib, pkgs, ... }:
let
  inherit (lib) hasInfix head;
  inherit (import ./parts.nix)
    isPortable
    networked
    overlay
    share
    store
    volume
    ;

  shares =
    lib.listToAttrs (
      map
        (
          hypervisor:
          lib.nameValuePair "the store by virtiofs under ${hypervisor}" {
            vm = {
              replicas = 2;
              config.microvm = {
                inherit hypervisor;
                shares = [ (store // { cache = "always"; }) ];
                vsock.cid = 10;
              };
            };
            holds =
              { entry, replica, ... }:
              isPortable entry
              && entry.sharesStore
              && (head replica.shares).socket == "/run/blixard-shares/web-0.store"
              && lib.all (flag: hasInfix flag replica.binScripts.blixard-store-share) [
                "--readonly"
                "--cache=always"
              ]
              && hasInfix "--tag=data" replica.binScripts.blixard-store-share == (hypervisor == "crosvm");
          }
        )
        [
          "qemu"
          "cloud-hypervisor"
          "crosvm"
        ]
    )
    // {
      "a pinned VM's store share is read-only, and requires no new feature level" = {
        vm = {
          host = "alpha";
          config.microvm.shares = [ store ];
        };
        holds =
          { entry, units, ... }:
          !(entry ? sharesStore)
          && hasInfix "--readonly" units.blixard-share-web-0-data.serviceConfig.ExecStart;
      };
      "a writable virtiofs share pins" = {
        vm.config.microvm.shares = [
          store
          (
            share "virtiofs" "/srv"
            // {
              tag = "srv";
              mountPoint = "/srv";
            }
          )
        ];
        refused = "the VM uses /srv on its host";
      };
      "a relative virtiofs source" = {
        vm = {
          host = "alpha";
          config.microvm.shares = [ (share "virtiofs" "var") ];
        };
        refused = ''relative source "var"'';
      };
      "a relative writable 9p source" = {
        vm = {
          host = "alpha";
          config.microvm.shares = [ (share "9p" "var") ];
        };
        refused = ''relative source "var"'';
      };
      "a long tag gets a socket that fits" = {
        vm = {
          host = "alpha";
          config.microvm.shares = [ (share "virtiofs" "/srv" // { tag = lib.strings.replicate 90 "a"; }) ];
        };
        holds = { replica, ... }: lib.stringLength (head replica.shares).socket <= 107;
      };
      "a read-only directory on any host" = {
        vm.config.microvm.shares = [ (share "9p" "/srv/www" // { readOnly = true; }) ];
        warned = "reads /srv/www from whichever host";
      };
      "a read-only directory that ProtectHome hides" = {
        vm = {
          host = "alpha";
          config.microvm.shares = [ (share "9p" "/run/user/1000" // { readOnly = true; }) ];
        };
        holds = { units, ... }: units."blixard-vm@web-0".serviceConfig.ProtectHome == false;
      };
      "a socket of the user's own virtiofsd" = {
        vm.config.microvm.shares = [ (store // { socket = "/run/my.sock"; }) ];
        warned = "/run/my.sock";
      };
    };

  mounted = name: more: volume name // { mountPoint = "/${name}"; } // more;
  volumes = {
    "a scratch volume does not pin, and is emptied" = {
      vm = {
        stateless = true;
        scratchVolumes = [ "overlay.img" ];
        config.microvm = overlay;
      };
      holds =
        { entry, replica, ... }:
        isPortable entry
        && (head replica.volumes).image == ".scratch/0"
        && hasInfix "rm -rf .scratch" replica.preStart;
    };
    "a store overlay that is not scratch" = {
      vm.stateless = true;
      vm.config.microvm = overlay;
      warned = ''scratchVolumes = [ "overlay.img" ]'';
    };
    "a scratch volume that does not exist" = {
      vm = {
        scratchVolumes = [ "typo.img" ];
        config.microvm = overlay;
      };
      refused = ''"typo.img" is not the image'';
    };
    "a scratch volume that nothing would create" = {
      vm = {
        scratchVolumes = [ "a.img" ];
        config.microvm.volumes = [ (volume "a.img" // { autoCreate = false; }) ];
      };
      refused = ''"a.img" is not the image'';
    };
    "a volume that microvm.nix does not create" = {
      vm.config.microvm.volumes = [ (volume "a.img" // { autoCreate = false; }) ];
      holds = { entry, ... }: entry.diskMiB == 4096 + 64;
    };
    "the same without a size" = {
      vm.config.microvm.volumes = [
        (removeAttrs (volume "a.img") [ "size" ] // { autoCreate = false; })
      ];
      holds = { entry, ... }: entry.diskMiB > 4096;
    };
    "Blixard's own disks are not volumes" = {
      vm = networked ../../../modules/guest/guest.nix // {
        stateless = true;
        savedFiles = [ "/etc/key" ];
      };
      holds = { entry, replica, ... }: isPortable entry && lib.length replica.volumes == 3;
    };
    "a read-only image in the store" = {
      vm.stateless = true;
      vm.config.microvm.volumes = [
        (
          volume "/nix/store/00000000000000000000000000000000-seed.img"
          // {
            autoCreate = false;
            readOnly = true;
          }
        )
      ];
      holds = { entry, ... }: isPortable entry;
    };
    "a volume with diskMiB = 0" = {
      vm = {
        stateless = true;
        diskMiB = 0;
        config.microvm.volumes = [ (volume "a.img") ];
      };
      refused = ''without its volume "a.img"'';
    };
    "the runner asks for a snapshot before an update, and only restic's jobs reach the network" = {
      vm = {
        snapshotBeforeUpdate = true;
        config.microvm.volumes = [ (volume "a.img") ];
      };
      host.services.blixard = {
        package = pkgs.hello;
        backups.restic = {
          repository = "rclone:remote:blixard";
          environmentFile = "/run/secrets/restic";
        };
      };
      holds =
        { replica, units, ... }:
        let
          restic = units."blixard-volume-job-restic@".serviceConfig;
        in
        replica.binScripts ? blixard-snapshot-before-update
        && units."blixard-snapshot@".serviceConfig.PrivateNetwork
        && !restic.PrivateNetwork
        && restic.ProtectSystem == "strict"
        && restic.EnvironmentFile == [ "/run/secrets/restic" ];
    };
    "an exclusion from backups names a volume of the VM" = {
      vm.config.microvm.volumes = [ (volume "a.img") ];
      host.services.blixard.backups.exclude.web = [
        "a.img"
        "b.img"
      ];
      refused = ''no persistent volume "b.img"'';
    };
    "a number of restore points reaches the manifest, with the default of the other" = {
      vm.restorePoints.hourly = 48;
      holds = { entry, ... }: entry.restorePoints.hourly == 48 && entry.restorePoints.daily == 7;
    };
    "disabled restore points reach the manifest" = {
      vm.restorePoints = false;
      holds = { entry, ... }: entry.restorePoints.hourly == 0 && entry.restorePoints.daily == 0;
    };
    "disk limits reach the manifest" = {
      vm.diskLimits.iops = 400;
      holds = { entry, ... }: entry.diskLimits.iops == 400;
    };
    "the runner lists persistent volumes, and the guest grows those that it can" = {
      vm = {
        stateless = true;
        scratchVolumes = [ "scratch" ];
        savedFiles = [ "/etc/key" ];
        config = {
          microvm.volumes = lib.mapAttrsToList mounted {
            boot = { };
            data.fsType = "xfs";
            fat.fsType = "vfat";
            fixed = { };
            frozen = { };
            raw.mountPoint = null;
            scratch = { };
            seed.readOnly = true;
          };
          fileSystems = {
            "/boot".neededForBoot = true;
            "/fixed".autoResize = false;
            "/frozen".options = [ "ro" ];
          };
        };
      };
      holds =
        { guest, replica, ... }:
        let
          lines = lib.init (lib.splitString "\n" replica.binScripts.blixard-volumes);
          listed = map (line: builtins.fromJSON (lib.removePrefix "#: volume " line)) lines;
          grown = lib.filterAttrs (_: each: lib.elem "x-systemd.growfs" each.options) guest.fileSystems;
        in
        lib.length listed == 7
        &&
          map (each: each.image) (lib.filter (each: each.autoResize) listed) == [
            "boot"
            "data"
          ]
        &&
          lib.attrNames grown == [
            "/boot"
            "/data"
          ]
        &&
          head listed == {
            autoCreate = true;
            autoResize = true;
            fsType = "ext4";
            image = "boot";
            imageType = "raw";
            mountPoint = "/boot";
            readOnly = false;
            sizeMiB = 64;
          };
    };
    "a runner without persistent volumes has no list" = {
      vm = {
        stateless = true;
        scratchVolumes = [ "overlay.img" ];
        config.microvm = overlay;
      };
      holds = { replica, ... }: !(replica.binScripts ? blixard-volumes);
    };
    "a volume in a subdirectory" = {
      vm.config.microvm.volumes = [ (volume "disks/a.img") ];
      refused = "would not be backed up";
    };
  };

in
shares // volumes
