# Cases for ../guests.nix: the data of services in a guest without a root volume.
{ lib, ... }:
let
  inherit (import ./parts.nix) volume withoutRootVolume;
  database.services.postgresql.enable = true;
  mounted = mountPoint: { microvm.volumes = [ (volume "state.img" // { inherit mountPoint; }) ]; };
  app = serviceConfig: { systemd.services.app = { inherit serviceConfig; }; };
  listed =
    replica:
    map (line: builtins.fromJSON (lib.removePrefix "#: directory " line)) (
      lib.init (lib.splitString "\n" replica.binScripts.blixard-data-directories)
    );
  lists =
    replica: unit: path: persistent:
    lib.elem {
      inherit unit path persistent;
      configured = true;
      onVolume = persistent;
    } (listed replica);
  caddy = site: {
    services.caddy = {
      enable = true;
      virtualHosts.${site} = { };
    };
  };
in
lib.mapAttrs (_: withoutRootVolume) {
  "a database in memory" = {
    vm.config = database;
    refused = "keeps /var/lib/postgresql in memory";
  };
  "a database on a volume" = {
    vm.config =
      lib.recursiveUpdate database { services.postgresql.dataDir = "/var/lib/db"; } // mounted "/var/lib";
    holds = { replica, ... }: lists replica "postgresql.service" "/var/lib/db" true;
  };
  "the directory of a database has its major version" = {
    vm.config = database // mounted "/var/lib/postgresql";
    holds =
      { guest, replica, ... }:
      lists replica "postgresql.service"
        "/var/lib/postgresql/${guest.services.postgresql.package.psqlSchema}"
        true;
  };
  "DynamicUser does not change a listed directory" = {
    vm.config =
      app {
        DynamicUser = true;
        StateDirectory = "app";
      }
      // mounted "/var/lib";
    holds = { replica, ... }: lib.catAttrs "path" (listed replica) == [ "/var/lib/app" ];
  };
  "a volume without services" = {
    vm.config = mounted "/srv";
    holds = { replica, ... }: replica.binScripts.blixard-data-directories == "";
  };
  "a database beside a volume" = {
    vm.config =
      lib.recursiveUpdate database { services.postgresql.dataDir = "/srv/db"; } // mounted "/var/lib";
    refused = "keeps /srv/db in memory";
  };
  "a disposable database beside a volume" = {
    vm.stateless = true;
    vm.config =
      lib.recursiveUpdate database { services.postgresql.dataDir = "/srv/db"; } // mounted "/var/lib";
    holds = { replica, ... }: lists replica "postgresql.service" "/srv/db" false;
  };
  "a stateless database".vm = {
    stateless = true;
    config = database;
  };
  "a container" = {
    vm.config.virtualisation.oci-containers.containers.app = {
      image = "app:1";
      volumes = [
        "/srv/app:/data"
        "/srv/www:/www:ro"
        "/run/app:/run"
      ];
    };
    refused = "keeps /var/lib/containers/storage, /srv/app in memory";
  };
  "a dynamic user" = {
    vm.config = app {
      DynamicUser = true;
      StateDirectory = "app:link app/logs";
    };
    refused = "keeps /var/lib/private/app in memory";
  };
  "saved files, a scratch volume and plain HTTP".vm = {
    savedFiles = [ "/var/lib/app/key" ];
    scratchVolumes = [ "state.img" ];
    config =
      app {
        StateDirectory = [
          "app"
          "cache"
        ];
      }
      // mounted "/var/lib/cache"
      // caddy ":80";
  };
  "data in a user's home" = {
    vm.config = app { User = "app"; } // {
      users.users.app = {
        isSystemUser = true;
        group = "nogroup";
        home = "/var/lib/app";
      };
    };
    refused = "keeps /var/lib/app in memory";
  };
  "services that only set dataDir or a home" = {
    vm.config.services = lib.genAttrs [ "etcd" "qbittorrent" "radarr" "syncthing" "tautulli" ] (_: {
      enable = true;
    });
    refused = "keeps /var/lib/etcd, /var/lib/qBittorrent, /var/lib/radarr/.config/Radarr, /var/lib/syncthing, /var/lib/plexpy in";
  };
  "mail and file servers" = {
    vm.config.services = lib.genAttrs [ "postfix" "samba" ] (_: {
      enable = true;
    });
    refused = "keeps /var/lib/postfix, /var/lib/samba";
  };
  "services without data".vm.config.services =
    lib.genAttrs [ "avahi" "chrony" "dnsmasq" "memcached" "nginx" ]
      (_: {
        enable = true;
      });
  "certificates" = {
    vm.config = caddy "example.org";
    refused = "keeps /var/lib/caddy in memory";
  };
}
