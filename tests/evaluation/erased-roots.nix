# The build refuses to keep data in what a host erases at boot, and only that.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  inherit (import ./network-hosts.nix { inherit lib microvm pkgs; }) case nixos;

  disk = fsType: device: { inherit device fsType; };
  bind = directory: disk "none" "/persist${directory}" // { options = [ "bind" ]; };
  zfs = {
    fileSystems."/" = disk "zfs" "tank/root";
    fileSystems."/persist" = disk "zfs" "tank/persist";
  };
  btrfs.fileSystems."/" = disk "btrfs" "/dev/sda2" // {
    options = [ "subvol=root" ];
  };
  persisted = directory: { fileSystems.${directory} = bind directory; };
  inInitrd = script: { boot.initrd.systemd.services.wipe = { inherit script; }; };
  inScriptedInitrd = script: {
    boot.initrd.systemd.enable = false;
    boot.initrd.postResumeCommands = script;
  };
  dataAt = directory: { services.blixard.settings.node.data_dir = directory; };
  rollback = inInitrd "zfs rollback -r tank/root@blank";

  # The refusals must name exactly these directories.
  loses =
    directories: modules:
    let
      named = builtins.match "services.blixard on alpha: (/[^ ]*) is on .*so a reboot loses.*";
      host = nixos {
        imports = modules;
        services.blixard.package = pkgs.hello;
      };
      matches = map (each: named each.message) (lib.filter (each: !each.assertion) host.assertions);
    in
    case directories (lib.concatLists (lib.remove null matches));
  losesData = loses [ "/var/lib/blixard" ];

  failures = lib.runTests {
    testRollbackOfZfs = losesData [
      zfs
      rollback
    ];
    testRollbackOfAnotherDataset = loses [ ] [ zfs (inInitrd "zfs rollback tank/home@blank") ];
    testBtrfs = losesData [
      btrfs
      ((if lib.trivial.release == "26.05" then inScriptedInitrd else inInitrd)
        "btrfs subvolume delete /mnt/root"
      )
    ];
    testAnotherSubvolume = loses [ ] [ btrfs (inInitrd "btrfs subvolume delete /mnt/home") ];
    testRollbackOfVar = losesData [
      zfs
      { fileSystems."/var" = disk "zfs" "tank/var"; }
      (inInitrd "zfs rollback tank/var@blank")
    ];
    testTmpfsUnderAnotherName = losesData [
      {
        fileSystems.root = disk "tmpfs" "none" // {
          mountPoint = "/";
        };
      }
    ];
    testOptIn =
      loses
        [ ]
        [
          zfs
          rollback
          { services.blixard.settings.node.allow_volatile_data = true; }
        ];
    testLinkedData =
      loses
        [ ]
        [
          zfs
          rollback
          { systemd.tmpfiles.rules = [ "L /var/lib/blixard - - - - /persist/blixard" ]; }
        ];
    testPersistenceModule = losesData [
      btrfs
      {
        boot.initrd.systemd.mounts = lib.singleton {
          what = "/sysroot/persist/var/lib/nixos";
          where = "/sysroot/var/lib/nixos";
        };
      }
    ];
    testPersistedData =
      loses
        [ ]
        [ zfs rollback (persisted "/var/lib/nixos") (persisted "/var/lib/blixard") ];
    testOrdinaryPartitions =
      loses
        [ ]
        [
          btrfs
          (dataAt "/srv/blixard")
          { fileSystems."/var" = disk "ext4" "/dev/sda3"; }
        ];
    testSecretBesideTheData =
      loses
        [ "/var/lib/secrets" ]
        [
          zfs
          rollback
          (dataAt "/persist/blixard")
          { services.blixard.clusterSecretFile = lib.mkForce "/var/lib/secrets/blixard"; }
        ];
  };
in
if failures == [ ] then
  runCommand "erased-roots" { } "touch $out"
else
  throw (builtins.toJSON failures)
