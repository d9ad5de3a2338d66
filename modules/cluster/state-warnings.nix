# Warnings about what a guest loses with its root file system at every start: its services' data, its user ids, and its keys.
{ lib }:
vm:
let
  inherit (lib)
    any
    attrNames
    elem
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
    isMountedByUnit
    isPersistent
    persists
    usesSysusers
    usesUserborn
    ;

  serviceData =
    let
      disks = filter (fs: fs.fsType != "tmpfs") (lib.attrValues guest.fileSystems);
      declared = map (lib.removeSuffix "/") (vm.savedFiles ++ lib.catAttrs "mountPoint" disks);
      # A scratch volume, or keeping only a part of the directory, is a decision too.
      isDecided = path: persists path || any (other: isWithin other path || isWithin path other) declared;
      outermost = paths: filter (path: !any (other: other != path && isWithin other path) paths) paths;
      paths = lib.unique (lib.catAttrs "path" (filter (each: !each.isSecondary) vm.dataDirectories));
      lost = outermost (filter (path: !isDecided path) paths);
      # One volume at /var/lib also keeps the user ids.
      mountPoints = lib.unique (map (path: if isWithin "/var/lib" path then "/var/lib" else path) lost);
      images = lib.subtractLists (lib.catAttrs "image" microvm.volumes) (
        [ "state.img" ]
        ++ lib.imap1 (index: _: "state-${toString (index + 1)}.img") (microvm.volumes ++ mountPoints)
      );
      volumes = lib.zipListsWith (
        image: mountPoint: ''{ image = "${image}"; mountPoint = "${mountPoint}"; size = 10240; }''
      ) images mountPoints;
    in
    optional (!vm.stateless && lost != [ ]) ''
      the guest keeps ${lib.concatStringsSep ", " lost} in memory, so every restart erases that data.
      If the VM already runs, copy the data out first. Then append this to its microvm.volumes:
        ${lib.concatStringsSep "\n  " volumes}
      If the data is disposable, set the VM's option stateless = true instead.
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
      # Unsynced, a new file could be empty after a power cut, and activation would then create no users.
      keep = lib.optionalString (!usesSysusers) ''
        In a deployment that changes no users, add this element to its microvm.volumes:
          { image = "user-ids.img"; mountPoint = "/var/lib/nixos"; size = 32; }
        Also add this to its config:
          fileSystems."/var/lib/nixos".options = [ "sync" ];${lib.optionalString usesUserborn "\n  services.userborn.passwordFilesLocation = \"/var/lib/nixos\";"}
      '';
    in
    optional (disks != [ ] && allocatedIds != [ ] && !persists allocations) ''
      the guest allocates user ids again at every start, because ${allocations} is not on a volume. Once its users change, files in ${toString (head disks).mountPoint} can belong to another user.
      ${keep}${
        if usesSysusers then "Set" else "Alternatively, set"
      } these to the ids that the guest has now: ${lib.concatStringsSep ", " allocatedIds}.
    '';

  # The modules that decrypt at boot: the paths of their keys, and the setting that uses a credential.
  decrypters =
    optional (guest.sops.secrets or { } != { }) {
      name = "sops-nix";
      keys = filter (key: key != null) (
        [
          (guest.sops.age.keyFile or null)
          (guest.sops.gnupg.home or null)
        ]
        ++ guest.sops.age.sshKeyPaths or [ ]
        ++ guest.sops.gnupg.sshKeyPaths or [ ]
      );
      setting = ''sops.age.keyFile = "/run/credstore/age-key";'';
      waitsForMounts = guest.sops.useSystemdActivation or false;
    }
    ++ optional (guest.age.secrets or { } != { }) {
      name = "agenix";
      keys = guest.age.identityPaths or [ ];
      setting = ''age.identityPaths = [ "/run/credstore/age-key" ];'';
      waitsForMounts = false;
    };

  # Whether a key exists at boot, without a volume.
  isProvided =
    key:
    any (name: key == "/run/credstore/${name}") (attrNames vm.credentials)
    || any (saved: isWithin (lib.removeSuffix "/" saved) key) vm.savedFiles
    || isInStore key
    || isWithin "/run/credentials" key
    || guest.environment.etc ? ${lib.removePrefix "/etc/" key}
    || isMountedByUnit key;

  missingKey =
    decrypter:
    let
      keys = map toString decrypter.keys;
      # NixOS mounts these in the initrd automatically.
      isEarly =
        fs:
        decrypter.waitsForMounts
        || fs.neededForBoot
        || elem fs.mountPoint [
          "/"
          "/etc"
          "/nix"
          "/usr"
          "/var"
          "/var/lib"
          "/var/lib/nixos"
        ];
      persistent = filter isPersistent (map fileSystemOf keys);
    in
    optional (keys != [ ] && !any isProvided keys && !any isEarly persistent) (
      if persistent != [ ] then
        ''
          ${decrypter.name} decrypts before ${(head persistent).mountPoint} is mounted, which holds its key.
          Set fileSystems."${(head persistent).mountPoint}".neededForBoot = true; in its config.
        ''
      else
        ''
          ${decrypter.name} cannot decrypt the guest's secrets, because its key ${head keys} does not exist when the guest boots.
          Keep a key on the hosts, set the VM's option credentials.age-key to its path, and set ${decrypter.setting} in its config.
        ''
    );

  changingHostKey =
    let
      inherit (guest.services) openssh;
      inherit (vm.evaluated.options.services.openssh) enable;
      # The guest module enables SSH as a default. Only the cluster logs in then, and it does not check the host key.
      isOnlyForCluster =
        guest.blixard ? ready
        && enable.highestPrio == (lib.mkDefault null).priority
        && lib.length enable.definitions == 1;
      # Which key a client prefers depends on its release, but all take any other type before RSA.
      byType = lib.partition (key: key.type or null == "rsa") openssh.hostKeys;
      preferred = if byType.wrong == [ ] then byType.right else byType.wrong;
      isKept = key: persists key || isProvided key || isLinked key;
      lost = filter (key: !isKept key) (map (key: toString key.path) preferred);
      savedFiles = lib.concatMapStringsSep " " lib.strings.escapeNixString (vm.savedFiles ++ lost);
    in
    optional (openssh.enable && !isOnlyForCluster && !vm.stateless && lost != [ ]) ''
      the guest generates a new SSH host key at every start, so clients then refuse to log in.
      Set the VM's option savedFiles = [ ${savedFiles} ];
    '';
in
serviceData ++ userIds ++ lib.concatMap missingKey decrypters ++ changingHostKey
