# Warnings about what a guest loses with its root file system at every start: its user ids, and its key for secrets.
{ lib }:
vm:
let
  inherit (lib)
    any
    attrNames
    attrValues
    elem
    filter
    head
    optional
    ;
  inherit (import ../lib/host-paths.nix { inherit lib; }) isInStore isWithin;
  guest = vm.evaluated.config;
  inherit (guest) microvm;

  # The innermost file system that contains a path.
  fileSystemOf =
    path:
    lib.last (
      lib.sortOn (fs: lib.stringLength fs.mountPoint) (
        filter (fs: isWithin fs.mountPoint path) (attrValues guest.fileSystems)
      )
    );
  scratch = map (volume: volume.mountPoint) (
    filter (volume: elem volume.image vm.scratchVolumes) microvm.volumes
  );
  isLasting = fs: fs.fsType != "tmpfs" && !elem fs.mountPoint scratch;
  # The impermanence and preservation modules mount without `fileSystems`.
  isMountedByUnit =
    path:
    any (mount: isWithin mount.where path) (guest.systemd.mounts ++ guest.boot.initrd.systemd.mounts);
  persists = path: isLasting (fileSystemOf path) || isMountedByUnit path;

  userIds =
    let
      usesUserborn = guest.services.userborn.enable or false;
      usesSysusers = guest.systemd.sysusers.enable or false;
      allocations =
        if usesUserborn then
          guest.services.userborn.passwordFilesLocation
        else if usesSysusers && guest.system.etc.overlay.mutable or true then
          "/etc"
        else
          "/var/lib/nixos";
      # NixOS creates these for itself, and they own no data.
      isStateless =
        name:
        lib.hasPrefix "systemd-" name
        || elem name [
          "dhcpcd"
          "nscd"
          "polkituser"
          "resolvconf"
          "sshd"
        ];
      allocated =
        kind: id:
        map (name: "users.${kind}.${lib.strings.escapeNixIdentifier name}.${id}") (
          attrNames (
            lib.filterAttrs (
              name: account: account.enable or true && account.${id} == null && !isStateless name
            ) guest.users.${kind}
          )
        );
      unfixed = allocated "users" "uid" ++ allocated "groups" "gid";
      holdsData =
        disk: !disk.readOnly && disk.mountPoint != null && disk.mountPoint != microvm.writableStoreOverlay;
      disks = filter holdsData (
        vm.persistentVolumes ++ filter (share: !isInStore share.source) microvm.shares
      );
      # Unsynced, a new file could be empty after a power cut, and activation would then create no users.
      keep = lib.optionalString (!usesSysusers) ''
        Add this to its config, in a deployment that changes no users:
          microvm.volumes = [ { image = "user-ids.img"; mountPoint = "/var/lib/nixos"; size = 16; } ];
          fileSystems."/var/lib/nixos".options = [ "sync" ];${lib.optionalString usesUserborn "\n  services.userborn.passwordFilesLocation = \"/var/lib/nixos\";"}
      '';
    in
    optional (disks != [ ] && unfixed != [ ] && !persists allocations) ''
      the guest allocates user ids again at every start, because ${allocations} does not persist. Once its users change, files in ${toString (head disks).mountPoint} can belong to another user.
      ${keep}${
        if usesSysusers then "Set" else "Alternatively, set"
      } these to the ids that the guest has now: ${lib.concatStringsSep ", " unfixed}.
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

  missingKey =
    decrypter:
    let
      keys = map toString decrypter.keys;
      isProvided =
        key:
        any (name: key == "/run/credstore/${name}") (attrNames vm.credentials)
        || any (saved: isWithin (lib.removeSuffix "/" saved) key) vm.savedFiles
        || isInStore key
        || isWithin "/run/credentials" key
        || guest.environment.etc ? ${lib.removePrefix "/etc/" key}
        || isMountedByUnit key;
      # NixOS mounts these in the initrd without being asked.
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
      lasting = filter isLasting (map fileSystemOf keys);
    in
    optional (keys != [ ] && !any isProvided keys && !any isEarly lasting) (
      if lasting != [ ] then
        ''
          ${decrypter.name} decrypts before ${(head lasting).mountPoint} is mounted, which holds its key.
          Set fileSystems."${(head lasting).mountPoint}".neededForBoot = true; in its config.
        ''
      else
        ''
          ${decrypter.name} cannot decrypt the guest's secrets, because its key ${head keys} does not exist when the guest boots.
          Keep a key on the hosts, set the VM's option credentials.age-key to its path, and set ${decrypter.setting} in its config.
        ''
    );
in
userIds ++ lib.concatMap missingKey decrypters
