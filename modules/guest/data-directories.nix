# The directories in which a guest's services keep data that they cannot recreate.
{ lib }:
{ config, options, ... }:
let
  inherit (lib) elem filter optional;
  guest = config;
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

  isData =
    path:
    lib.hasPrefix "/" path
    &&
      builtins.match "/(dev|etc|nix|proc|run|sys|tmp|var/(cache|empty|log|run|tmp))?(/.*)?" path == null;

  # By convention, these options of services.NAME configure the unit NAME.
  directoryOptions = [
    "configDir"
    "dataDir"
    "databaseDir"
    "profileDir"
    "stateDir"
  ];
  configuredFor =
    name:
    let
      declared = map (option: options.services.${name}.${option} or { }) directoryOptions;
      # An option that was renamed or removed is invisible.
      usable = filter (option: option.isDefined or false && option.visible or true != false) declared;
      values = lib.concatMap (option: lib.toList option.value) usable;
    in
    lib.optionals (usable != [ ] && services.${name}.enable or false) (
      filter isData (map toString (filter lib.isStringLike values))
    );

  # Each service has a user of its own, whose home is /var/empty unless the service keeps data there. A home directly in / is
  # root's or a placeholder.
  homesOf =
    name:
    let
      user = guest.users.users.${toString name} or { };
      home = toString user.home or "";
    in
    optional (isData home && dirOf home != "/" && !user.isNormalUser) home;

  ofUnit =
    name:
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
    # The most reliable source first.
    lib.findFirst (directories: directories != [ ])
      [ ]
      [
        # The name of a symlink may follow a colon.
        (map (entry: "${root}/${lib.head (lib.splitString ":" entry)}") entries)
        (configuredFor name)
        (optional (lib.hasPrefix "/var/lib/" working) working)
        (homesOf serviceConfig.User or "")
      ];

  # These follow none of the conventions above.
  undeclared =
    optional virtualisation.docker.enable (
      virtualisation.docker.daemon.settings.data-root or "/var/lib/docker"
    )
    ++ optional virtualisation.podman.enable (
      virtualisation.containers.storage.settings.storage.graphroot or "/var/lib/containers/storage"
    )
    ++ optional services.k3s.enable "/var/lib/rancher"
    ++ optional services.mongodb.enable services.mongodb.dbpath
    ++ optional services.nextcloud.enable services.nextcloud.datadir
    ++ optional services.tailscale.enable "/var/lib/tailscale";

  # The guest's own directories that containers write to. Sockets and settings are mounted in the same way.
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
    ++ lib.concatLists (lib.mapAttrsToList ofUnit units)
    ++ lib.concatMap ofContainer (lib.attrValues virtualisation.oci-containers.containers)
  )
)
