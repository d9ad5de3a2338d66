# Why a guest would lose state at a restart: its services' data, its user ids or its SSH host key. Each message names the choices.
{ lib }:
vm:
let
  inherit (lib)
    any
    filter
    head
    optional
    ;
  inherit (import ../lib/host-paths.nix { inherit lib; }) isInStore isWithin;
  guest = vm.evaluated.config;
  inherit (guest) microvm;
  isLinked = import ../lib/is-linked.nix { inherit lib; } guest;
  inherit (import ../guest/persistence.nix { inherit lib; } guest)
    allocatedIds
    fileSystemOf
    isProvided
    persists
    usesSysusers
    usesUserborn
    ;

  # A guest that declares its own root cannot get Blixard's.
  orRootVolume = lib.optionalString (
    !vm.wantsRootVolume
  ) " Alternatively, set the VM's option stateless = false, which gives each replica a root volume.";

  # A stated size was chosen without the root volume. shared-storage.nix refuses any size.
  statedSize =
    optional
      (
        vm.stateless == null && vm.hasRootVolume && vm.stated.diskMiB && vm.sharedStorage.mountPoint == null
      )
      ''
        diskMiB is set, and the VM would also get a root volume of ${toString vm.rootMiB} MiB.
        Remove diskMiB, or add that size to it and set the VM's option stateless = false. To keep the root file system in memory, set stateless = true.
      '';

  serviceData =
    let
      declared = map (lib.removeSuffix "/") (
        vm.savedFiles
        ++ lib.catAttrs "mountPoint" (filter (fs: fs.fsType != "tmpfs") (lib.attrValues guest.fileSystems))
      );
      # A scratch volume, a tmpfs of its own, or keeping only a part of the directory, is a decision too.
      isDecided =
        path:
        persists path
        || (fileSystemOf path).mountPoint != "/"
        || any (other: isWithin other path || isWithin path other) declared;
      outermost = paths: filter (path: !any (other: other != path && isWithin other path) paths) paths;
      paths = lib.unique (lib.catAttrs "path" (filter (each: !each.isSecondary) vm.dataDirectories));
      lost = outermost (filter (path: !isDecided path) paths);
    in
    optional (lost != [ ]) ''
      the guest keeps ${lib.concatStringsSep ", " lost} in memory, so every restart would erase that data.
      If the data is disposable, set the VM's option stateless = true. Otherwise, mount a volume of microvm.volumes there.${orRootVolume}
      If the VM already runs, copy the data out before you deploy.
    '';

  userIds =
    let
      allocations =
        if usesUserborn then
          guest.services.userborn.passwordFilesLocation
        else if usesSysusers && guest.system.etc.overlay.mutable then
          "/etc"
        else
          "/var/lib/nixos";
      holdsData =
        disk: !disk.readOnly && disk.mountPoint != null && disk.mountPoint != microvm.writableStoreOverlay;
      disks = filter holdsData (
        vm.persistentVolumes ++ filter (share: !isInStore share.source) microvm.shares
      );
    in
    optional (disks != [ ] && allocatedIds != [ ] && !persists allocations) ''
      the guest allocates user ids again at every start, because ${allocations} is not on a volume. Once its users change, files in ${toString (head disks).mountPoint} can belong to another user.
      Set these to the ids that the guest has now: ${lib.concatStringsSep ", " allocatedIds}.${orRootVolume}
      Add a volume in a deployment that changes neither users nor nixpkgs. If the owners do not matter, set stateless = true.
    '';

  hostKey =
    let
      inherit (guest.services) openssh;
      inherit (vm.evaluated.options.services.openssh) enable;
      # If only Blixard's modules enable the server, only the cluster logs in, and it does not check the host key.
      hasClients = any (
        definition: !lib.hasPrefix "${toString ../guest}/" (toString definition.file)
      ) enable.definitionsWithLocations;
      # Which key a client prefers depends on its release, but all take any other type before RSA.
      byType = lib.partition (key: key.type or null == "rsa") openssh.hostKeys;
      preferred = if byType.wrong == [ ] then byType.right else byType.wrong;
      isKept = key: persists key || isProvided key || isLinked key;
      lost = filter (key: !isKept key) (map (key: toString key.path) preferred);
      savedFiles = lib.concatMapStringsSep " " lib.strings.escapeNixString (vm.savedFiles ++ lost);
    in
    optional (openssh.enable && hasClients && lost != [ ]) ''
      the guest would generate a new SSH host key at every start, and clients would then refuse to log in.
      Set the VM's option savedFiles = [ ${savedFiles} ]; or stateless = true if no client checks the key.
    '';
in
lib.optionals (vm.stateless != true) (statedSize ++ serviceData ++ userIds ++ hostKey)
