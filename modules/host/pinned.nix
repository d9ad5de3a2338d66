# VMs that are pinned to this host, and the directories, disks, interfaces and devices that they use. Only this host's
# own configuration grants access to them; a manifest from another host grants nothing.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib)
    any
    concatMap
    concatMapStrings
    escapeShellArg
    hasPrefix
    mkIf
    optional
    optionals
    ;
  cfg = config.services.blixard;
  inherit (cfg.settings) node vms;
  virtiofsd = import ./virtiofsd-units.nix { inherit config lib pkgs; };
  inherit (virtiofsd) shell;
  inherit (import ../lib/host-paths.nix { inherit lib; }) isAtHome;

  none = {
    shares = [ ];
    directories = [ ];
    readOnlyDirectories = [ ];
    paths = [ ];
    disks = [ ];
    interfaces = [ ];
    pci = [ ];
    usb = [ ];
  };
  # VM name → its host resources
  here = lib.mapAttrs (_: uses: none // uses) (
    lib.filterAttrs (_: uses: uses.host == node.name) cfg.rendered.uses
  );
  each = of: lib.concatMapAttrs of here;
  all = of: concatMap of (lib.attrValues here);

  path = import ../lib/unit-path.nix { inherit lib; };
  isDevice = hasPrefix "/dev/";
  parent = disk: dirOf disk.image;

  shares = concatMap ({ name, value }: map (virtiofsd.directory "${name}-0") value.shares) (
    lib.attrsToList here
  );

  # Runs as root before the launcher. If a resource is missing, it fails and names the resource.
  prepare =
    name: uses:
    let
      own = "${pkgs.coreutils}/bin/chown ${vms.user}:${vms.group}";
      require = file: problem: ''
        [ -e ${escapeShellArg file} ] || { echo ${escapeShellArg "blixard: cannot start ${name}-0: ${problem}"} >&2; exit 1; }
      '';
      need = used: require used "${node.name} has no ${used}";
      needIommu =
        address:
        require "/sys/bus/pci/devices/${address}/iommu_group" "${node.name} has no IOMMU for the PCI device ${address}; enable VT-d or AMD-Vi in its firmware, and on Intel add intel_iommu=on to boot.kernelParams";
    in
    ''
      set -eu
    ''
    + concatMapStrings need (
      map (share: share.source) uses.shares
      ++ uses.directories
      ++ uses.readOnlyDirectories
      ++ map (disk: disk.image) uses.disks
      ++ map (interface: "/sys/class/net/${interface.link}") uses.interfaces
      ++ map (path: "/sys/bus/pci/devices/${path}") uses.pci
    )
    + concatMapStrings needIommu uses.pci
    + concatMapStrings (disk: ''
      ${own} ${escapeShellArg disk.image}
    '') uses.disks
    # USB devices may have been plugged in before the udev rules below were installed.
    + lib.optionalString (uses.usb != [ ]) ''
      ${config.systemd.package}/bin/udevadm trigger --settle --subsystem-match=usb
    ''
    + concatMapStrings (path: ''
      cd /sys/bus/pci/devices/${path}
      echo vfio-pci > driver_override
      if [ ! driver -ef /sys/bus/pci/drivers/vfio-pci ]; then
        [ ! -e driver ] || echo ${path} > driver/unbind
        echo ${path} > /sys/bus/pci/drivers_probe
      fi
      group=$(${pkgs.coreutils}/bin/readlink iommu_group)
      ${own} "/dev/vfio/''${group##*/}"
    '') uses.pci;

  opened =
    name: uses:
    let
      paths = lib.filter (used: !isDevice used) (uses.directories ++ uses.paths ++ map parent uses.disks);
      visible = paths ++ uses.readOnlyDirectories;
      passthru = lib.filter (interface: interface.mode == "passthru") uses.interfaces;
    in
    import ../lib/drop-in.nix
    // {
      # Makes systemd stop the VM before the daemons of its shares.
      after = map (share: "blixard-share-${name}-0-${share.tag}.service") uses.shares;
      unitConfig.RequiresMountsFor = map path visible;
      environment = lib.optionalAttrs (passthru != [ ]) {
        BLIXARD_PASSTHRU_LINKS = toString (map (interface: interface.link) passthru);
      };
      serviceConfig = {
        ExecStartPre = "+${shell (prepare name uses)}";
        ReadWritePaths = map (used: path "-${used}") paths;
        DeviceAllow =
          map (disk: "${path disk.image} rw") (lib.filter (disk: isDevice disk.image) uses.disks)
          ++ optionals (uses.pci != [ ]) [
            "/dev/vfio/vfio rw"
            "char-vfio rw"
          ]
          ++ optional (uses.usb != [ ]) "char-usb_device rw";
      }
      // lib.optionalAttrs (any isAtHome visible) { ProtectHome = false; };
    };
in
{
  config = mkIf cfg.enable {
    systemd.services =
      lib.listToAttrs (map (share: lib.nameValuePair share.unit share.service) shares)
      // each (
        name: uses: {
          "blixard-auto@${name}-0" = opened name uses;
          "blixard-vm@${name}-0" = opened name uses;
        }
      );

    systemd.sockets = lib.listToAttrs (map (share: lib.nameValuePair share.unit share.socket) shares);

    # A device may be reconnected while the VM runs.
    services.udev.extraRules = concatMapStrings (
      device:
      let
        keys = lib.listToAttrs (
          map (
            pair:
            let
              parts = lib.splitString "=" pair;
            in
            # Normalised to the format of sysfs.
            lib.nameValuePair (lib.head parts) (lib.toLower (lib.removePrefix "0x" (lib.last parts)))
          ) (lib.splitString "," device)
        );
        matches = lib.concatStrings (
          lib.mapAttrsToList
            (key: attribute: lib.optionalString (keys ? ${key}) '', ATTR{${attribute}}=="${keys.${key}}"'')
            {
              vendorid = "idVendor";
              productid = "idProduct";
              hostbus = "busnum";
              hostaddr = "devnum";
              hostport = "devpath";
            }
        );
      in
      ''
        SUBSYSTEM=="usb", ENV{DEVTYPE}=="usb_device"${matches}, OWNER="${vms.user}"
      ''
    ) (all (uses: uses.usb));

    boot.kernelModules = optional (all (uses: uses.pci) != [ ]) "vfio-pci";
  };
}
