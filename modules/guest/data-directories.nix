# The directories in which a guest's services keep data that they cannot recreate, as a list of { unit, path, configured }.
# An option such as dataDir names a configured one. It is listed in addition to the unit's state directories, and then `isSecondary`.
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
  # nginx's only data are the keys for Encrypted Client Hello. NixOS 26.11 has the second option, and later releases the first.
  hasEchKeys =
    if services.nginx ? echConfigurations then
      services.nginx.echConfigurations != [ ]
    else
      services.nginx.encryptedClientHello.enable or false;
  redisCaches = lib.filterAttrs (
    _: server: server.save == [ ] && !server.appendOnly
  ) services.redis.servers;
  disposableUnits = [
    "blocky"
    "btrfs-scrub@"
    "dhcpcd"
    "dnscrypt-proxy"
    "dnsmasq"
    "fail2ban"
    "lastlog2-import"
    "linger-users"
    "logrotate"
    "nfs-mountd"
    "nfs-server"
    "nftables"
    "nix-daemon"
    "ntpd-rs"
    "tinydns"
    "unbound"
    "userborn"
  ]
  ++ optional (lib.all isPlainHttp caddySites) "caddy"
  ++ optional (!hasEchKeys) "nginx"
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
      configured = map (path: directory name path // { configured = true; }) (configuredFor name);
    in
    # The most reliable source first.
    if entries != [ ] then
      # The name of a symlink may follow a colon.
      map (entry: directory name "${root}/${lib.head (lib.splitString ":" entry)}") entries
      ++ map (each: each // { isSecondary = true; }) configured
    else if configured != [ ] then
      configured
    else if lib.hasPrefix "/var/lib/" working then
      [ (directory name working) ]
    else
      map (directory name) (homesOf serviceConfig.User or "");

  directory = name: path: {
    unit = "${name}.service";
    path = lib.removeSuffix "/" (toString path);
    configured = false;
    isSecondary = false;
  };

  # These follow none of the conventions above.
  undeclared =
    optional virtualisation.docker.enable (
      directory "docker" (virtualisation.docker.daemon.settings.data-root or "/var/lib/docker")
    )
    ++ optional virtualisation.podman.enable (
      directory "podman" (
        virtualisation.containers.storage.rootful.settings.storage.graphroot
          or virtualisation.containers.storage.settings.storage.graphroot or "/var/lib/containers/storage"
      )
    )
    ++ optional services.k3s.enable (directory "k3s" "/var/lib/rancher")
    ++ optional services.mongodb.enable (directory "mongodb" services.mongodb.dbpath)
    ++ optional services.nextcloud.enable (directory "nextcloud-setup" services.nextcloud.datadir)
    ++ optional services.postfix.enable (directory "postfix" "/var/lib/postfix")
    ++ optional services.samba.enable (directory "samba-smbd" "/var/lib/samba")
    ++ optional services.tailscale.enable (directory "tailscaled" "/var/lib/tailscale");

  # The guest's own directories that containers write to. Sockets and settings are mounted in the same way.
  ofContainer =
    name: container:
    map (directory container.serviceName or "${virtualisation.oci-containers.backend}-${name}") (
      filter isData (
        map (mount: lib.head (lib.splitString ":" mount)) (
          filter (mount: builtins.match "[^:]*|.*[:,]ro(,.*)?" mount == null) container.volumes
        )
      )
    );
in
lib.unique (
  undeclared
  ++ lib.concatLists (lib.mapAttrsToList ofUnit units)
  ++ lib.concatLists (lib.mapAttrsToList ofContainer virtualisation.oci-containers.containers)
)
