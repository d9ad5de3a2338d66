# Cases for ../guests.nix: which guests get a root volume, and when a cluster refuses that default.
{ lib, ... }:
let
  inherit (import ./parts.nix) overlay volume;
  rootOf = guest: guest.fileSystems."/";
  hasRoot =
    { guest, replica, ... }:
    (rootOf guest).device == "/dev/disk/by-label/${(lib.last replica.volumes).label}"
    && (rootOf guest).autoResize
    && lib.hasInfix ''blixard-root.img","imageType":"raw","mountPoint":"/"'' replica.binScripts.blixard-volumes;
  startsFresh =
    { entry, guest, ... }:
    (rootOf guest).fsType == "tmpfs" && entry.diskMiB == 0 && guest.users.mutableUsers;
  inMemory =
    guest:
    lib.catAttrs "where" (lib.filter (mount: mount.type == "tmpfs") guest.boot.initrd.systemd.mounts);
  tmpfs = {
    device = "none";
    fsType = "tmpfs";
  };
  database.services.postgresql.enable = true;

  rule = {
    "one replica keeps its root" = {
      vm.config = { };
      holds = facts: hasRoot facts && facts.entry.diskMiB == 4096;
    };
    "its size is an option, and the other volumes keep their drive letters" = {
      vm.rootMiB = 1000;
      vm.config.microvm.volumes = [ (volume "a.img") ];
      holds =
        facts:
        hasRoot facts
        && facts.entry.diskMiB == 1064
        && facts.guest.fileSystems."/var/lib".device == "/dev/vdb";
    };
    "a disk in the arguments that is named by its letter" = {
      vm.host = "alpha";
      vm.config = {
        microvm.volumes = [ (volume "a.img") ];
        microvm.qemu.extraArgs = [
          "-drive"
          "file=/dev/sdb,if=virtio"
        ];
        fileSystems."/data" = {
          device = "/dev/vdc1";
          fsType = "ext4";
        };
      };
      refused = "the guest uses /dev/vdc1";
    };
    "a stateless VM starts fresh" = {
      vm.stateless = true;
      vm.config = database;
      holds = startsFresh;
    };
    "several replicas start fresh" = {
      vm.replicas = 2;
      vm.config = { };
      holds = startsFresh;
    };
    "several replicas can keep their roots" = {
      vm = {
        replicas = 2;
        stateless = false;
        config = database;
      };
      holds = hasRoot;
    };
    "a volume of its own at the root" = {
      vm.config.microvm.volumes = [ (volume "a.img" // { mountPoint = "/"; }) ];
      holds = { entry, guest, ... }: entry.diskMiB == 64 && guest.users.mutableUsers;
    };
    "a tmpfs of its own" = {
      vm.config.fileSystems."/" = tmpfs;
      holds = startsFresh;
    };
    "a database on a tmpfs of its own" = {
      vm.config = database // {
        fileSystems."/" = tmpfs;
      };
      refused = "keeps /var/lib/postgresql in memory";
    };
    "impermanence" = {
      vm.config.imports = [
        { options.environment.persistence = lib.mkOption { type = lib.types.attrs; }; }
        { environment.persistence."/persist".directories = [ ]; }
      ];
      holds = startsFresh;
    };
    "a stated diskMiB" = {
      vm.diskMiB = 0;
      vm.config = { };
      refused = "diskMiB is set, and the VM would also get a root volume";
    };
    "a stated diskMiB that includes the root" = {
      vm = {
        diskMiB = 5000;
        stateless = false;
        config = { };
      };
      holds = hasRoot;
    };
    "passwords, /tmp and Nix's state stay disposable" = {
      vm.config.microvm = { inherit (overlay) writableStoreOverlay; };
      holds =
        { guest, ... }:
        !guest.users.mutableUsers
        && lib.hasInfix "rm -f /etc/group" (
          lib.head (lib.splitString "update-users-groups.pl" guest.system.activationScripts.script)
        )
        && guest.boot.tmp.cleanOnBoot
        &&
          lib.subtractLists (inMemory guest) [
            "/sysroot/nix/var"
            "/sysroot/nix/.rw-store"
          ] == [ ];
    };
    "but not where the guest has a volume for them" = {
      vm.config.microvm.volumes = map (path: volume "${baseNameOf path}.img" // { mountPoint = path; }) [
        "/etc"
        "/nix/var"
        "/tmp"
      ];
      holds =
        { guest, ... }:
        guest.users.mutableUsers
        && !guest.system.activationScripts ? "00-blixard-accounts"
        && !guest.boot.tmp.cleanOnBoot
        && !lib.elem "/sysroot/nix/var" (inMemory guest);
    };
    "a guest that allocates its users with userborn" = {
      vm.config = database // {
        services.userborn.enable = true;
      };
      holds = hasRoot;
    };
  };

  inCluster =
    vm: expectation:
    {
      inherit vm;
      host.services.blixard = {
        clusterSecretFile = "/run/secrets/blixard";
        settings.cluster.servers = lib.mkAfter [
          "beta@10.0.0.2:7420"
          "gamma@10.0.0.3:7420"
        ];
      };
    }
    // expectation;
  byDefault = case: lib.recursiveUpdate case { host.services.blixard.volumes.replicas = 2; };
  losesFailover.refused = "only one host has, so it could not fail over";

  failover = {
    "a cluster refuses a VM that would lose its failover" = inCluster { config = { }; } losesFailover;
    "also if its hypervisor cannot replicate" = byDefault (
      inCluster { config.microvm.hypervisor = "cloud-hypervisor"; } losesFailover
    );
    "a cluster that replicates accepts it" = byDefault (
      inCluster { config = { }; } { holds = { entry, ... }: entry.volumes.replicas == 2; }
    );
    "a VM that states stateless is accepted" = inCluster {
      stateless = false;
      config = { };
    } { holds = hasRoot; };
    "a pinned VM is accepted" = inCluster {
      host = "alpha";
      config = { };
    } { holds = hasRoot; };
    "a VM with a volume is accepted, and does not start to replicate" = inCluster {
      config.microvm.volumes = [ (volume "a.img") ];
    } { holds = facts: hasRoot facts && !facts.entry ? volumes; };
  };
in
rule // failover
