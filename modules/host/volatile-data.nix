# Refuses a data directory that a reboot erases: on a tmpfs, or on a file system that is rolled back or recreated at boot.
{
  config,
  lib,
  options,
  ...
}:
let
  inherit (lib) any elem hasInfix;
  inherit (import ../lib/host-paths.nix { inherit lib; }) isWithin;
  inherit (config.boot) initrd;
  isLinked = import ../lib/is-linked.nix { inherit lib; } config;
  cfg = config.services.blixard;

  # Persistence modules declare any of these.
  mounts =
    map (mount: {
      inherit (mount) type;
      where = if mount.where == "/sysroot" then "/" else lib.removePrefix "/sysroot" mount.where;
      device = mount.what;
      options = lib.splitString "," mount.options;
    }) (config.systemd.mounts ++ initrd.systemd.mounts)
    ++ lib.mapAttrsToList (_: fs: {
      inherit (fs) device options;
      where = fs.mountPoint;
      type = fs.fsType;
    }) config.fileSystems;
  mountOf =
    path:
    lib.last (
      lib.sortOn (mount: lib.stringLength mount.where) (
        lib.filter (mount: isWithin mount.where path) mounts
      )
    );

  # NixOS keeps its uids there, so a host that erases its root usually persists it. A partition for /var or /var/lib is common
  # on other hosts too, and proves nothing.
  persistsNixosState =
    let
      mount = mountOf "/var/lib/nixos";
    in
    mount.where == "/var/lib/nixos" || elem "bind" mount.options;

  commandsOf =
    unit:
    let
      start = unit.serviceConfig.ExecStart or "";
    in
    "${unit.script} ${start.text or (toString start)}";
  # NixOS 26.05 is the last release with the scripted initrd. Later, the option has no default, and reading it is an error.
  isScripted = options ? boot.initrd.systemd.enable.default && !initrd.systemd.enable;
  initrdCommands =
    if isScripted then
      [
        initrd.postDeviceCommands
        initrd.postResumeCommands
        initrd.postMountCommands
      ]
    else
      map commandsOf (lib.filter (unit: unit.enable) (lib.attrValues initrd.systemd.services));
  erases =
    mount: commands:
    let
      subvolumes = map (option: baseNameOf (lib.removePrefix "subvol=" option)) (
        lib.filter (lib.hasPrefix "subvol=") mount.options
      );
      deletesSubvolumes = builtins.match ".*btrfs +su[a-z]* +d.*" commands != null;
    in
    if mount.type == "zfs" then
      hasInfix "rollback" commands && hasInfix "${mount.device}@" commands
    else
      deletesSubvolumes && any (name: hasInfix "/${name}" commands) subvolumes;

  # Why a reboot erases a path, or null.
  causeOf =
    path:
    let
      mount = mountOf path;
    in
    if isLinked path then
      null
    else if mount.type == "tmpfs" then
      "is on a tmpfs"
    else if mount.where == "/" && persistsNixosState || any (erases mount) initrdCommands then
      "is on the file system ${mount.where}, which this host seems to erase at boot"
    else
      null;

  dataDirectory = lib.removeSuffix "/" (toString cfg.settings.node.data_dir);
  dataCause = lib.findFirst (cause: cause != null) null [
    (causeOf "${dataDirectory}/vms")
    (causeOf "${dataDirectory}/raft")
  ];
  ofData = lib.optional (dataCause != null) ''
    ${dataDirectory} ${dataCause}, so a reboot loses this host's volumes and its cluster state.
    Mount a persistent file system there, add it to the directories of your persistence module, or set services.blixard.settings.node.data_dir. Copy any existing data first.
  '';

  secret = cfg.clusterSecretFile;
  # Nothing creates these again with the same content: secret.nix generates the first, and `nix run .#deploy` the second.
  isGenerated = elem secret [
    "/var/lib/blixard/cluster-secret"
    "/var/lib/secrets/blixard"
  ];
  isLostWithData = dataCause != null && isWithin dataDirectory secret;
  ofSecret = lib.optional (isGenerated && !isLostWithData && causeOf secret != null) ''
    ${dirOf secret} ${causeOf secret}, so a reboot loses the cluster secret.
    Mount a persistent file system there, add it to the directories of your persistence module, or set services.blixard.clusterSecretFile.
  '';

  isChecked =
    cfg.enable
    && cfg.settings.node.allow_volatile_data != true
    && options ? boot
    && any (mount: mount.where == "/") mounts;
  refusal = text: {
    assertion = false;
    message = ''
      services.blixard on ${config.networking.hostName}: ${text}If it does persist, or the host is disposable, set services.blixard.settings.node.allow_volatile_data = true.
    '';
  };
in
{
  config.assertions = lib.optionals isChecked (map refusal (ofData ++ ofSecret));
}
