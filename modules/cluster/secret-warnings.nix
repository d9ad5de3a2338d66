# Warns of a guest that lacks the key for its secrets when it boots.
{ lib }:
vm:
let
  inherit (lib)
    any
    elem
    filter
    head
    optional
    ;
  guest = vm.evaluated.config;
  inherit (import ../guest/persistence.nix { inherit lib; } guest)
    fileSystemOf
    isPersistent
    isProvided
    ;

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
in
lib.concatMap missingKey decrypters
