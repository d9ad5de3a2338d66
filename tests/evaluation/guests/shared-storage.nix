# Cases for ../guests.nix: volumes and shares on shared storage.
{ lib, pkgs, ... }:
let
  inherit (lib) hasInfix head;
  inherit (import ./parts.nix) isPortable share volume;

  offering = {
    services.blixard = {
      package = pkgs.hello;
      sharedStorage.mountPoints = [ "/mnt/vms" ];
    };
    users.users.blixard-vm.uid = 900;
  };
  shared = options: microvm: {
    host = offering;
    vm = lib.recursiveUpdate {
      sharedStorage.mountPoint = "/mnt/vms";
      config = { inherit microvm; };
    } options;
  };
  data.volumes = [ (volume "a.img") ];
  placed.volumes = [ (volume "/mnt/vms/old.img" // { autoCreate = false; }) ];
  refused = words: case: case // { refused = words; };
  storageOf =
    replica:
    builtins.fromJSON (lib.removePrefix "#: storage " replica.binScripts.blixard-shared-storage);
in
{
  "each replica has its own images on shared storage, and reserves no disk" =
    shared { replicas = 2; } data
    // {
      holds =
        {
          entry,
          host,
          replica,
          units,
          ...
        }:
        let
          second = import ../../../modules/guest/replica.nix {
            inherit lib;
          } "web" host.services.blixard.vms.web 1;
        in
        isPortable entry
        && entry.needs == [ "mount:/mnt/vms" ]
        && (head replica.volumes).image == "/mnt/vms/blixard/web-0/a.img"
        && hasInfix "/mnt/vms/blixard/web-0/a.img" replica.binScripts.blixard-volumes
        &&
          (storageOf second).images == [
            {
              path = "/mnt/vms/blixard/web-1/a.img";
              autoCreate = true;
              readOnly = false;
            }
          ]
        && units."blixard-vm@web-1".serviceConfig.ReadWritePaths == [ "-/mnt/vms" ]
        && units ? blixard-mount-mnt-vms;
    };
  "an image on shared storage gets its name only once it is formatted" = shared { } data // {
    holds =
      { host, replica, ... }:
      let
        createVolumes = import ../../../modules/guest/create-volumes.nix {
          inherit lib;
          microvmSource = host.services.blixard.microvm;
        };
        script = builtins.unsafeDiscardStringContext (createVolumes host.services.blixard.vms.web replica)
          .preStart;
        beforeFormatting = head (lib.splitString "mkfs." script);
        directory = "/mnt/vms/blixard/web-0";
      in
      hasInfix "touch ${directory}/.blixard-root.img.unfinished" beforeFormatting
      && hasInfix "mv ${directory}/.a.img.unfinished '${directory}/a.img'" script
      && !hasInfix "touch '${directory}/a.img'" script;
  };
  "a share on shared storage is served to every replica" =
    shared {
      replicas = 2;
      sharedStorage.fencing = "reset";
    } { shares = [ (share "virtiofs" "/mnt/vms/www") ]; }
    // {
      holds =
        {
          entry,
          host,
          replica,
          units,
          ...
        }:
        isPortable entry
        && lib.elem "fence:reset" entry.needs
        && (storageOf replica).daemons == [ "blixard-share-web-0-data.service" ]
        && hasInfix "/mnt/vms/www" units.blixard-share-web-0-data.serviceConfig.ExecStart
        &&
          host.systemd.sockets.blixard-share-web-1-data.listenStreams
          == [ "/run/blixard-shares/web-1-data.sock" ];
    };
  "a host without the mount grants nothing" = shared { } placed // {
    host = { };
    holds =
      { replica, units, ... }:
      !(units ? "blixard-vm@web-0") && (head (storageOf replica).images).path == "/mnt/vms/old.img";
  };
  "scratch volumes stay local, and Firecracker flushes shared ones" =
    shared { scratchVolumes = [ "s.img" ]; } {
      hypervisor = "firecracker";
      volumes = data.volumes ++ [ (volume "s.img" // { mountPoint = "/s"; }) ];
    }
    // {
      isX86Only = true;
      holds =
        { replica, ... }:
        map (each: each.image) replica.volumes == [
          "/mnt/vms/blixard/web-0/a.img"
          ".scratch/1"
          "login.pub"
          "/mnt/vms/blixard/web-0/blixard-root.img"
        ]
        && (lib.elemAt replica.firecracker.extraConfig.drives 1).cache_type == "Writeback";
    };
  "a VM user without a fixed uid" = shared { } data // {
    host = removeAttrs offering [ "users" ];
    refused = "has no fixed uid";
  };
  "two replicas with one shared image" = refused "several instances would write" (
    shared { replicas = 2; } placed
  );
  "a pinned VM that writes to another VM's shared image" =
    refused "several instances would write to the image /mnt/vms/blixard/web-0/a.img"
      (
        shared { } data
        // {
          host = lib.recursiveUpdate offering {
            services.blixard.vms.other = {
              host = "alpha";
              config.microvm.volumes = [ (volume "/mnt/vms//blixard/web-0/a.img" // { autoCreate = false; }) ];
              config.system.stateVersion = "26.11";
            };
          };
        }
      );
  "a share beside the shared storage" = refused "uses /mnt/vms2 on its host" (
    shared { } { shares = [ (share "virtiofs" "/mnt/vms2") ]; }
  );
  "a share of all shared images" = refused "access to the images" (
    shared { } { shares = [ (share "9p" "/mnt/vms/.") ]; }
  );
  "a shared image in a subdirectory" = refused "not created on shared storage" (
    shared { } { volumes = [ (volume "d/a.img") ]; }
  );
  "a shared image that preStart uses" = refused "microvm.preStart mentions" (
    shared { } (data // { preStart = "rm a.img"; })
  );
  "shared storage of a pinned VM" = refused "it is pinned to alpha" (shared { host = "alpha"; } data);
  "shared storage with diskMiB" = refused "diskMiB would tie" (shared { diskMiB = 64; } data);
  "shared storage with moveOnDrain" = refused "do not apply to volumes on shared storage" (
    shared { volumes.moveOnDrain = true; } data
  );
  "fencing without shared storage" = {
    vm = {
      sharedStorage.fencing = "reset";
      config = { };
    };
    refused = "the VM has no shared storage";
  };
}
