# Checks that an upgrade from the release with feature level 11 changes only what its notes announce. A guest from an image keeps
# its runner. A NixOS guest gets a new one, but allocates the same user ids, and the notes' steps restore its entry in the manifest.
# Each guest has a check of its own, which limits the memory to evaluate one.
#
# A runner's hash changes with nixpkgs, so the expected runners are built with a copy of the release's modules.
# Never edit the guests.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  released = ../../agent/tests/released/11/module;
  tap = id: mac: {
    type = "tap";
    inherit id mac;
  };
  floating = "192.168.1.80";
  volume = {
    image = "data.img";
    mountPoint = "/var";
    size = 1024;
  };

  # `modules` is the directory of the modules that a guest imports itself.
  vms = modules: {
    job.config.imports = [ (modules + "/job.nix") ];
    job.config.blixard.job.script = "true";
    web = {
      replicas = 2;
      credentials.token = "/run/secrets/token";
      savedFiles = [ "/var/lib/acme" ];
      after = [ "db" ];
      placement.antiAffinity = [ "web" ];
      checks.ready.timeoutSeconds = 5;
      probationSeconds = 60;
      config = {
        imports = [ (modules + "/guest.nix") ];
        microvm.interfaces = [ (tap "vm-web" "02:00:00:00:00:10") ];
        microvm.shares = [
          {
            proto = "virtiofs";
            tag = "store";
            source = "/nix/store";
            mountPoint = "/nix/.ro-store";
            readOnly = true;
          }
        ];
      };
    };
    db = {
      volumes.replicas = 2;
      migration.maxPauseMs = 300;
      snapshotBeforeUpdate = true;
      stopTimeoutSeconds = 600;
      config.microvm = {
        volumes = [ volume ];
        interfaces = [ (tap "vm-db" "02:00:00:00:00:20") ];
      };
    };
    files = {
      sharedStorage.mountPoint = "/srv/shared";
      sharedStorage.fencing = "reset";
      config.microvm = {
        hypervisor = "cloud-hypervisor";
        vsock.cid = 10;
        volumes = [ volume ];
      };
    };
    static = {
      diskLimits.iops = 500;
      config.microvm.shares = [
        {
          proto = "virtiofs";
          tag = "www";
          source = "/srv/www";
          mountPoint = "/www";
          readOnly = true;
        }
      ];
    };
    appliance = {
      memoryMiB = 512;
      credentials.token = "/run/secrets/token";
      volumes.replicas = 2;
      image = {
        source = builtins.toFile "appliance.raw" "";
        sizeMiB = 1024;
        extraDisks.disk1.sizeMiB = 64;
        cloudInit.runcmd = [ "true" ];
      };
    };
    private = {
      network = "backend";
      hypervisor = "cloud-hypervisor";
      service.enable = true;
      service.publish = [ { port = 80; } ];
      firewall.allow = [ { from = [ "gateway" ]; } ];
      config.imports = [ (modules + "/guest.nix") ];
    };
    gateway = {
      network = "backend";
      router = true;
      service.enable = true;
      vcpus = 2;
      cpuModel = "x86-64-v2";
      memoryMiB = 512;
      image = {
        source = builtins.toFile "gateway.raw" "";
        sizeMiB = 1024;
        sectorSize = 4096;
        cloudInit = { };
        interfaces = [ { addresses = [ "192.168.1.221/24" ]; } ];
        usb = [ { id = "0403:6001"; } ];
        vhostNet = true;
        netQueues = 2;
      };
    };
    mail = {
      network = "backend";
      hypervisor = "firecracker";
      stateless = true;
      credentials.token = "/run/secrets/token";
      service = {
        failover = "manual";
        keepClientAddress = true;
        outboundAddress = floating;
        publish = [
          {
            address = floating;
            port = "10000-10099";
          }
        ];
      };
      config.microvm.vcpu = 3;
      config.systemd.enableStrictShellChecks = true;
    };
    rented = {
      memoryMiB = 512;
      ready = "tcp://203.0.113.5:443";
      service.failover = "manual";
      service.publish = [
        {
          address = floating;
          port = 443;
        }
      ];
      image = {
        source = builtins.toFile "rented.raw" "";
        sizeMiB = 1024;
        cloudInit = { };
        interfaces = [
          {
            addresses = [ "203.0.113.5/32" ];
            gateway = [ "198.51.100.1" ];
          }
        ];
      };
    };
  };

  # The expected manifest is the same on every builder.
  guestPkgs = import pkgs.path { system = "x86_64-linux"; };
  hostWith =
    vmDefaults: modules:
    import ../lib/alone.nix { inherit lib pkgs; } {
      networking.hostName = "alpha";
      services.blixard = {
        inherit microvm vmDefaults;
        enable = true;
        settings.cluster.servers = [ "alpha@192.168.1.1:7420" ];
        networks.default.addresses = [ "192.168.1.200-192.168.1.220/24" ];
        # The upgrade notes of 0.6.0 ask for this choice.
        networks.default.antiSpoofing = false;
        networks.backend.private.subnet = "10.80.0.0/24";
        networks.backend.private.hostPorts.tcp = [ 443 ];
        scheduling.preemption = true;
        vms = lib.mapAttrs (_: vm: vm // { pkgs = guestPkgs; }) (vms modules);
      };
    };

  releasedCfg = (hostWith { } (released + "/guest")).services.blixard;
  fromRelease =
    file:
    import (released + file) {
      inherit lib pkgs;
      cfg = releasedCfg;
    };

  host = hostWith { } ../../modules/guest;
  inherit
    ((hostWith {
      stateless = true;
      guestModule = false;
    } ../../modules/guest).services.blixard.rendered
    )
    manifest
    ;
  # A guest that imports the guest module keeps it, and the entry now says so.
  withoutRunners = manifest // {
    vms = lib.mapAttrs (
      _: vm:
      removeAttrs vm [
        "guestModule"
        "runners"
      ]
    ) manifest.vms;
  };
  failed = lib.filter (assertion: !assertion.assertion) host.assertions;

  # NixOS allocates ids in this order, so any difference changes the owners of files on a volume.
  allocated =
    guest:
    lib.mapAttrs
      (
        kind: id:
        lib.attrNames (lib.filterAttrs (_: account: account.${id} == null) guest.config.users.${kind})
      )
      {
        users = "uid";
        groups = "gid";
      };

  checkRunners =
    name:
    let
      vm = host.services.blixard.vms.${name};
      releasedVm = releasedCfg.vms.${name};
      releasedGuest = (fromRelease "/guest/guests.nix").evaluate name releasedVm;
      releasedRunners = (fromRelease "/image/runner.nix").buildRunners name releasedVm;
    in
    if vm.image == null && allocated vm.evaluated != allocated releasedGuest then
      throw "The unchanged guest ${name} allocates other user ids than in the release with feature level 11."
    else if vm.image != null && map toString vm.runners != map toString releasedRunners then
      throw ''
        The unchanged guest ${name} gets other runners than in the release with feature level 11.
        Make the change depend on a new option.
      ''
    else
      runCommand "released-runners-${name}" { } "touch $out";
in
lib.mapAttrs' (name: _: lib.nameValuePair "released-runners-${name}" (checkRunners name)) (vms null)
// {
  released-manifest =
    if failed != [ ] then
      throw (lib.concatMapStrings (assertion: assertion.message) failed)
    else if withoutRunners != lib.importJSON (released + "/guests.json") then
      throw ''
        Unchanged guests get another manifest than in the release with feature level 11:
        ${builtins.toJSON withoutRunners}
      ''
    else
      runCommand "released-manifest" { } "touch $out";
}
