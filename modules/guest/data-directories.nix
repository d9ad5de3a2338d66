# The directories in which a guest's services keep data that they cannot recreate.
{ lib }:
guest:
let
  inherit (lib) elem filter optional;
  inherit (guest) services virtualisation;

  # Caddy's only data are certificates.
  isPlainHttp = site: builtins.match "http://.*|:[0-9]+|.*:80" site != null;
  caddySites = lib.concatMap (host: [ host.hostName ] ++ host.serverAliases) (
    lib.attrValues services.caddy.virtualHosts
  );
  redisCaches = lib.filterAttrs (
    _: server: server.save == [ ] && !server.appendOnly
  ) services.redis.servers;
  disposableUnits = [
    "blocky"
    "dhcpcd"
    "dnscrypt-proxy"
    "fail2ban"
    "lastlog2-import"
    "linger-users"
    "logrotate"
    "nftables"
    "ntpd-rs"
    "unbound"
    "userborn"
  ]
  ++ optional (lib.all isPlainHttp caddySites) "caddy"
  ++ map (name: lib.removeSuffix "-" "redis-${name}") (lib.attrNames redisCaches);
  units = lib.filterAttrs (
    name: unit: unit.enable && !lib.hasPrefix "systemd-" name && !elem name disposableUnits
  ) guest.systemd.services;

  ofUnit =
    { serviceConfig, ... }:
    let
      isDynamic = elem (serviceConfig.DynamicUser or false) [
        true
        "true"
        "yes"
      ];
      root = if isDynamic then "/var/lib/private" else "/var/lib";
      entries = lib.remove "" (lib.splitString " " (toString serviceConfig.StateDirectory or ""));
      working = lib.removePrefix "-" (toString serviceConfig.WorkingDirectory or "");
    in
    if entries != [ ] then
      # The name of a symlink may follow a colon.
      map (entry: "${root}/${lib.head (lib.splitString ":" entry)}") entries
    else
      optional (lib.hasPrefix "/var/lib/" working) working;

  # Their units do not name the directory, or only its default.
  undeclared =
    optional virtualisation.docker.enable (
      virtualisation.docker.daemon.settings.data-root or "/var/lib/docker"
    )
    ++ optional virtualisation.podman.enable (
      virtualisation.containers.storage.settings.storage.graphroot or "/var/lib/containers/storage"
    )
    ++ optional services.jellyfin.enable services.jellyfin.dataDir
    ++ optional services.k3s.enable "/var/lib/rancher"
    ++ optional services.mongodb.enable services.mongodb.dbpath
    ++ optional services.mysql.enable services.mysql.dataDir
    ++ optional services.nextcloud.enable services.nextcloud.datadir
    ++ optional services.postgresql.enable services.postgresql.dataDir
    ++ optional services.tailscale.enable "/var/lib/tailscale";

  # The guest's own directories that containers write to. Sockets and settings are mounted in the same way.
  isData =
    path:
    lib.hasPrefix "/" path
    && builtins.match "/(dev|etc|nix|proc|run|sys|tmp|var/(cache|log|run|tmp))?(/.*)?" path == null;
  ofContainer =
    container:
    filter isData (
      map (mount: lib.head (lib.splitString ":" mount)) (
        filter (mount: builtins.match "[^:]*|.*[:,]ro(,.*)?" mount == null) container.volumes
      )
    );
in
lib.unique (
  map (path: lib.removeSuffix "/" (toString path)) (
    undeclared
    ++ lib.concatMap ofUnit (lib.attrValues units)
    ++ lib.concatMap ofContainer (lib.attrValues virtualisation.oci-containers.containers)
  )
)
