# Per-VM options that control how the cluster treats its guest's interfaces, volumes and shares.
{ config, lib, ... }:
let
  inherit (lib)
    elem
    literalMD
    mkOption
    types
    ;
  guest = config.evaluated.config;
  fromGuest = config.config != null;
  inherit (import ../lib/host-paths.nix { inherit lib; }) absolutePath isHidden isInStore;

  sharesOfUnpinned = lib.optionals (fromGuest && config.host == null) guest.microvm.shares;
  isDirectoryShare =
    share:
    share.proto == "virtiofs"
    && (share.readOnly || isInStore share.source)
    && share.tag != config.storeShare.tag or null
    && lib.hasPrefix "/" share.source
    && !isHidden (toString (/. + builtins.unsafeDiscardStringContext share.source))
    && !config.isOnSharedStorage share.source;

  # The disks by which Blixard's guest modules exchange data with the host.
  internalImages = [
    ".saved-files"
    "credentials.disk"
    "job-status.disk"
    "login.pub"
  ];
  isPersistent =
    volume:
    !elem volume.image (internalImages ++ config.scratchVolumes)
    && !(volume.readOnly && lib.hasPrefix "${builtins.storeDir}/" volume.image);
  # A read-only image that preStart provides, such as a seed disk, exists on any host.
  isOwn =
    volume:
    !lib.hasPrefix "/" volume.image
    && (volume.autoCreate || !volume.readOnly || !lib.hasInfix volume.image guest.microvm.preStart);
in
{
  options = {
    scratchVolumes = mkOption {
      type = types.listOf types.str;
      default = [ ];
      example = [ "nix-store-overlay.img" ];
      description = ''
        Images in `config.microvm.volumes` that hold only disposable data, such as a writable store overlay or a cache.
        They are empty at every start and are not backed up. They do not count towards {option}`diskMiB`, so they do not
        keep the VM on its host. They prevent live migration, so a move or a drain restarts the VM.
      '';
    };
    hostPaths = mkOption {
      type = types.nullOr (types.listOf absolutePath);
      default = null;
      example = [ "/srv/images" ];
      description = ''
        Files and directories of the host that the VM's runner uses, beyond the paths that its script names. The hypervisor
        sees nothing else of its host. List what `microvm.preStart` or `microvm.extraArgsScript` opens indirectly, and each
        directory in which the runner creates a file or a socket. A VM with {option}`config` and {option}`host` can also
        write to these paths, as far as their permissions allow.

        If null, `blixard plan` and `blixard doctor` name the VM if its script may use other paths. An empty list states
        that it uses none. For prebuilt runners, see {option}`services.blixard.hostPaths`.
      '';
    };
    snapshotBeforeUpdate = mkOption {
      type = types.bool;
      default = false;
      description = ''
        Whether to take a snapshot of each replica's volumes before it first runs a changed configuration, so that
        `blixard vm rollback --volumes` can undo the update. Without reflinks, the update first copies the volumes, and
        only a QEMU guest keeps running meanwhile. The update fails if the host has no room for the snapshot.
      '';
    };
    keepInterfaceNames = mkOption {
      type = types.nullOr types.bool;
      default = null;
      example = true;
      description = ''
        Whether taps and macvtaps have exactly their declared `id` on the host, which requires a single replica. Otherwise the
        replica's number is appended: `tap7` becomes `tap7-0`. If null, they are renamed, and the build fails if the host's
        network configuration refers to the declared name.
      '';
    };
    unbridgedInterfaces = mkOption {
      type = types.listOf types.str;
      default = [ ];
      example = [ "tap7" ];
      description = ''
        Taps, by their declared `id`, that are not attached to any bridge, so that the host can route to them or attach them
        itself. Requires {option}`host`. These taps get no cluster address, and the anti-spoofing rules of a LAN.
      '';
    };
    network = mkOption {
      type = types.either types.str (types.listOf types.str);
      apply = names: lib.unique (lib.toList names);
      default = [ ];
      example = "backend";
      description = ''
        Private network of {option}`services.blixard.networks` that the VM is on, or a list of them. Each adds an interface after
        the guest's own, with an address, a route to the outside and a DNS server. Replica 1 of the VM `web` has the name
        `web-1.backend.internal`, and `web.backend.internal` resolves to all replicas unless {option}`service.enable` is set.
      '';
    };

    clusterAddresses = mkOption {
      type = types.bool;
      default =
        if config.image != null then
          (import ../image/devices.nix { inherit lib; }).hasCloudInit config.image
        else
          fromGuest && (import ../guest/guest-networks.nix { inherit lib; }).takesClusterAddresses guest;
      defaultText = literalMD "true, unless a network in the guest's `systemd.network.networks` can match an Ethernet interface; with {option}`image`, whether cloud-init is configured";
      description = ''
        Whether the guest's interfaces on LANs get addresses from {option}`services.blixard.networks`. Such an address takes precedence
        over the guest's own configuration of that interface.
      '';
    };

    storeShare = mkOption {
      type = types.nullOr types.raw;
      internal = true;
      readOnly = true;
      default = lib.findFirst (
        share: share.proto == "virtiofs" && share.source == builtins.storeDir
      ) null sharesOfUnpinned;
      description = "The virtiofs share of the Nix store that any host serves to this VM, or null.";
    };
    directoryShares = mkOption {
      type = types.listOf types.raw;
      internal = true;
      readOnly = true;
      default = lib.filter isDirectoryShare sharesOfUnpinned;
      description = "The read-only virtiofs shares that any host with the directory serves to this VM.";
    };
    persistentVolumes = mkOption {
      type = types.listOf types.raw;
      internal = true;
      readOnly = true;
      default = lib.optionals fromGuest (lib.filter isPersistent guest.microvm.volumes);
      description = "The guest's volumes whose data outlives a run.";
    };
    dataDirectories = mkOption {
      type = types.listOf types.raw;
      internal = true;
      readOnly = true;
      default = lib.optionals fromGuest (
        import ../guest/data-directories.nix { inherit lib; } config.evaluated
      );
      description = "The directories in which the guest's services keep data.";
    };
    ownVolumes = mkOption {
      type = types.listOf types.raw;
      internal = true;
      readOnly = true;
      default = lib.filter isOwn config.persistentVolumes;
      description = "The persistent volumes that each instance has in its own directory.";
    };
  };
}
