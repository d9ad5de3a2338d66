# Pieces of guests and of expectations that the cases share.
let
  tap = id: {
    type = "tap";
    inherit id;
    mac = "02:00:00:00:00:10";
  };
  macvtap = mode: {
    type = "macvtap";
    id = "vm-web";
    mac = "02:00:00:00:00:10";
    macvtap = {
      link = "eno1";
      inherit mode;
    };
  };
  share = proto: source: {
    inherit proto source;
    tag = "data";
    mountPoint = "/mnt";
  };
  store = share "virtiofs" "/nix/store";
  volume = image: {
    inherit image;
    mountPoint = "/var/lib";
    size = 64;
  };
  overlay = {
    writableStoreOverlay = "/nix/.rw-store";
    volumes = [ (volume "overlay.img" // { mountPoint = "/nix/.rw-store"; }) ];
  };
  networked = module: {
    config = {
      imports = [ module ];
      microvm.interfaces = [ (tap "vm-web") ];
    };
  };
  network =
    name: matchConfig: networked { systemd.network.networks.${name} = { inherit matchConfig; }; };

  routedTap = {
    systemd.network.networks."30-tap7".matchConfig.Name = "tap7";
  };

  # Several replicas have none by default.
  withoutRootVolume =
    case:
    case
    // {
      vm = {
        replicas = 2;
      }
      // case.vm;
    };

  isPortable = entry: entry.diskMiB == 0 && !(entry ? uses || entry ? host);
  hasAddress = { entry, ... }: entry.addresses or [ ] == [ "default" ];
  hasNoAddress = { entry, ... }: !(entry ? addresses);

in
{
  inherit
    hasAddress
    hasNoAddress
    isPortable
    macvtap
    network
    networked
    overlay
    routedTap
    share
    store
    tap
    volume
    withoutRootVolume
    ;
}
