# Cases for ../guests.nix: the data of services that a guest keeps in memory.
{ lib, ... }:
let
  inherit (import ./parts.nix) volume;
  database.services.postgresql.enable = true;
  mounted = mountPoint: { microvm.volumes = [ (volume "state.img" // { inherit mountPoint; }) ]; };
  app = serviceConfig: { systemd.services.app = { inherit serviceConfig; }; };
  caddy = site: {
    services.caddy = {
      enable = true;
      virtualHosts.${site} = { };
    };
  };
in
{
  "a database in memory" = {
    vm.config = database;
    warned = ''{ image = "state.img"; mountPoint = "/var/lib"; size = 10240; }'';
  };
  "a database on a volume".vm.config = database // mounted "/var/lib/postgresql";
  "a database beside a volume" = {
    vm.config =
      lib.recursiveUpdate database { services.postgresql.dataDir = "/srv/db"; } // mounted "/var/lib";
    warned = ''image = "state-2.img"; mountPoint = "/srv/db"'';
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
    warned = "keeps /var/lib/containers/storage, /srv/app in memory";
  };
  "a dynamic user" = {
    vm.config = app {
      DynamicUser = true;
      StateDirectory = "app:link app/logs";
    };
    warned = "keeps /var/lib/private/app in memory";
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
    warned = "keeps /var/lib/app in memory";
  };
  "services that only set dataDir or a home" = {
    vm.config.services = lib.genAttrs [ "etcd" "qbittorrent" "radarr" "syncthing" "tautulli" ] (_: {
      enable = true;
    });
    warned = "keeps /var/lib/etcd, /var/lib/qBittorrent, /var/lib/radarr/.config/Radarr, /var/lib/syncthing, /var/lib/plexpy in";
  };
  "services without data".vm.config.services =
    lib.genAttrs [ "avahi" "chrony" "dnsmasq" "memcached" "nginx" ]
      (_: {
        enable = true;
      });
  "certificates" = {
    vm.config = caddy "example.org";
    warned = "keeps /var/lib/caddy in memory";
  };
}
