# Cases for ../guests.nix: keys for secrets, and user ids, in a guest without a root volume.
{ lib, ... }:
let
  inherit (lib) hasInfix;
  inherit (import ./parts.nix) share volume withoutRootVolume;

  # The parts of sops-nix and agenix that Blixard depends on. Their scripts have no dependency on Blixard's.
  decrypting = settings: {
    imports = [ settings ];
    options = lib.genAttrs [ "age" "sops" ] (
      _:
      lib.mkOption {
        type = lib.types.anything;
        default = { };
      }
    );
    config.system.activationScripts.agenixInstall = "decrypt-secrets";
  };
  sops =
    keyFile:
    decrypting {
      sops = {
        secrets.token.mode = "0400";
        age = { inherit keyFile; };
      };
    };
  agenix =
    key:
    decrypting {
      age = {
        secrets.token.mode = "0400";
        identityPaths = [ key ];
      };
    };
  hostKey = "/etc/ssh/ssh_host_ed25519_key";
  beforeDecryption =
    guest: lib.head (lib.splitString "decrypt-secrets" guest.system.activationScripts.script);
  mounted = mountPoint: volume "${baseNameOf mountPoint}.img" // { inherit mountPoint; };

  secrets = {
    "a credential precedes all activation scripts" = {
      vm = {
        credentials.age-key = "/run/secrets/key";
        config = sops "/run/credstore/age-key";
      };
      holds =
        { guest, ... }:
        hasInfix "> \"/run/credstore/$name\"" (beforeDecryption guest)
        && lib.elem "sops-install-secrets.service" guest.systemd.services.blixard-credentials.before;
    };
    "so does a saved file" = {
      vm = {
        savedFiles = [ "/etc/ssh/" ];
        config = agenix hostKey;
      };
      holds = { guest, ... }: hasInfix "saved-files.sh restore" (beforeDecryption guest);
    };
    "with nixos-init, services provide both before users and secrets" = {
      vm = {
        credentials.token = "/run/secrets/token";
        savedFiles = [ hostKey ];
        config = {
          system.nixos-init.enable = true;
          microvm.registerClosure = false;
          system.etc.overlay.enable = true;
          services.userborn.enable = true;
        };
      };
      holds =
        { guest, ... }:
        let
          inherit (guest.systemd.services) blixard-credentials blixard-early-files;
          isEarly =
            unit:
            lib.elem "userborn.service" unit.before && lib.elem "sops-install-secrets.service" unit.before;
        in
        isEarly blixard-credentials
        && isEarly blixard-early-files
        && hasInfix "saved-files.sh restore" blixard-early-files.script;
    };
    "a key that no credential provides" = {
      vm = {
        credentials.key = "/run/secrets/key";
        config = sops "/run/credstore/age-key";
      };
      warned = "sops-nix cannot decrypt";
    };
    "a host key that is generated at every start" = {
      vm.config = agenix hostKey;
      warned = ''age.identityPaths = [ "/run/credstore/age-key" ];'';
    };
    "a key on a volume that is mounted after activation" = {
      vm.config.imports = [
        (agenix hostKey)
        { microvm.volumes = [ (mounted "/etc/ssh") ]; }
      ];
      warned = ''fileSystems."/etc/ssh".neededForBoot = true;'';
    };
    "a key on a volume that the initrd mounts" = {
      vm.config.imports = [
        (sops "/var/lib/key")
        { microvm.volumes = [ (mounted "/var") ]; }
      ];
    };
  };

  withUser = user: module: {
    savedFiles = [ hostKey ];
    config.imports = [
      module
      {
        services.openssh.enable = true;
        users.users.app = {
          isSystemUser = true;
          group = "nogroup";
        }
        // user;
      }
    ];
  };
  volumes = mountPoints: { microvm.volumes = map mounted mountPoints; };

  reservesIds =
    { guest, ... }:
    hasInfix "reserve-ids.pl" (
      lib.head (lib.splitString "update-users-groups.pl" guest.system.activationScripts.script)
    );

  userIds = {
    "an allocated id with a volume" = {
      vm = withUser { } (volumes [ "/data" ]);
      refused = "that the guest has now: users.users.app.uid.";
    };
    "an allocated id with a writable share" = {
      vm =
        withUser { } {
          microvm.shares = [ (share "virtiofs" "/srv/app") ];
          fileSystems."/" = {
            device = "none";
            fsType = "tmpfs";
          };
        }
        // {
          replicas = 1;
          host = "alpha";
        };
      refused = "files in /mnt can belong to another user";
    };
    "allocations on a scratch volume" = {
      vm =
        withUser { } (volumes [
          "/data"
          "/var"
        ])
        // {
          scratchVolumes = [ "var.img" ];
        };
      refused = "because /var/lib/nixos is not on a volume";
    };
    "allocations on a volume of their own" = {
      vm = withUser { } (volumes [
        "/data"
        "/var/lib/nixos"
      ]);
      holds = reservesIds;
    };
    "allocations on a volume with the data" = {
      vm = withUser { } (volumes [ "/var/lib" ]);
      holds = reservesIds;
    };
    "a guest without allocated ids keeps its runner" = {
      vm = withUser { uid = 900; } (volumes [ "/var/lib" ]);
      holds = facts: !reservesIds facts;
    };
    "a volume that is too small to grow" = {
      vm.config.microvm.volumes = [ (mounted "/data" // { size = 16; }) ];
      holds = { guest, ... }: !guest.fileSystems."/data".autoResize;
    };
    "allocations on the root volume" = {
      vm = withUser { } (volumes [ "/data" ]) // {
        stateless = false;
      };
      holds = reservesIds;
    };
    "owners that do not matter".vm = withUser { } (volumes [ "/data" ]) // {
      stateless = true;
    };
    "a fixed id".vm = withUser { uid = 900; } (volumes [ "/data" ]);
    "an allocated id without data".vm = withUser { } { };
  };
in
lib.mapAttrs (_: withoutRootVolume) (secrets // userIds)
