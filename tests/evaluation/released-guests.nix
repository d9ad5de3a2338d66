# Fails if guests that the release with feature level 6 accepted are refused today, or get another manifest.
#
# Never edit the guests. The expected manifest names runners without their hashes, which change with nixpkgs.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  tap = id: mac: {
    type = "tap";
    inherit id mac;
  };
  store = proto: {
    inherit proto;
    tag = "store";
    source = "/nix/store";
    mountPoint = "/nix/.ro-store";
    readOnly = true;
  };
  volume = image: mountPoint: {
    inherit image mountPoint;
    size = 1024;
  };

  vms = {
    plain.config = { };
    web = {
      replicas = 2;
      credentials.token = "/run/secrets/token";
      savedFiles = [ "/var/lib/acme" ];
      config = {
        microvm.interfaces = [ (tap "vm-web" "02:00:00:00:00:10") ];
        microvm.shares = [ (store "9p") ];
      };
    };
    db = {
      hostName = "postgres";
      config.microvm = {
        hypervisor = "cloud-hypervisor";
        vcpu = 2;
        hotplugMem = 1024;
        vsock.cid = 10;
        volumes = [ (volume "data.img" "/var") ];
        interfaces = [
          (
            tap "vm-db" "02:00:00:00:00:20"
            // {
              type = "bridge";
              bridge = "br-dmz";
            }
          )
        ];
      };
    };
    pinned = {
      host = "alpha";
      config.microvm = {
        writableStoreOverlay = "/nix/.rw-store";
        shares = [
          (store "virtiofs")
          {
            proto = "virtiofs";
            tag = "media";
            source = "/srv/media";
            mountPoint = "/media";
          }
        ];
        volumes = [
          (volume "overlay.img" "/nix/.rw-store")
          (volume "/dev/disk/by-id/ata-1" "/data")
        ];
        interfaces = [
          {
            type = "macvtap";
            id = "vm-pinned";
            mac = "02:00:00:00:00:30";
            macvtap.link = "eno1";
            macvtap.mode = "bridge";
          }
        ];
        devices = [
          {
            bus = "pci";
            path = "0000:01:00.0";
          }
        ];
      };
    };
  };

  host = import ../lib/alone.nix { inherit lib pkgs; } {
    networking.hostName = "alpha";
    services.blixard = {
      inherit microvm;
      enable = true;
      settings.cluster.servers = [ "alpha@192.168.1.1:7420" ];
      networks.default.addresses = [ "192.168.1.200-192.168.1.220/24" ];
      # The upgrade notes of 0.6.0 name these.
      vmDefaults = {
        stateless = true;
        guestModule = false;
      };
      # The expected manifest is the same on every builder.
      vms = lib.mapAttrs (_: vm: vm // { pkgs = import pkgs.path { system = "x86_64-linux"; }; }) vms;
    };
  };

  runnerName =
    runner: builtins.unsafeDiscardStringContext (lib.substring 33 (-1) (baseNameOf runner));
  inherit (host.services.blixard) rendered;
  manifest = rendered.manifest // {
    vms = lib.mapAttrs (_: vm: vm // { runners = map runnerName vm.runners; }) rendered.manifest.vms;
  };
  # That release's microvm.nix gave cloud-hypervisor its hotplug memory twice.
  recorded = lib.importJSON ../../agent/tests/released/6/module/guests.json;
  expected = recorded // {
    vms = lib.mapAttrs (_: vm: removeAttrs vm [ "hotplugMiB" ]) recorded.vms;
  };
  failed = lib.filter (assertion: !assertion.assertion) host.assertions;
in
if failed != [ ] then
  throw (lib.concatMapStrings (assertion: assertion.message) failed)
else if manifest != expected then
  throw ''
    Unchanged guests get another manifest than in the release with feature level 6, so an upgrade would restart them or need a later level:
    ${builtins.toJSON manifest}
  ''
else
  runCommand "released-guests" { } "touch $out"
