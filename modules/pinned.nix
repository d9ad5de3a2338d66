# VMs that stay on this host, and the directories, disks, interfaces and devices of it that they use. This host's own
# configuration opens these to them: a manifest that another host brings opens nothing.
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
  confined = import ./confined.nix;
  inherit (import (pkgs.path + "/nixos/lib/utils.nix") { inherit config lib pkgs; })
    escapeSystemdExecArg
    ;

  none = {
    shares = [ ];
    directories = [ ];
    disks = [ ];
    interfaces = [ ];
    pci = [ ];
    usb = [ ];
  };
  # name → what it uses
  here = lib.mapAttrs (_: uses: none // uses) (
    lib.filterAttrs (_: uses: uses.host == node.name) cfg.rendered.uses
  );
  each = of: lib.concatMapAttrs of here;
  all = of: concatMap of (lib.attrValues here);

  shell = script: "${pkgs.runtimeShell} -c ${escapeSystemdExecArg script}";
  path = import ./unit-path.nix { inherit lib; };
  ip = "${pkgs.iproute2}/bin/ip";
  isDevice = hasPrefix "/dev/";
  # As ProtectHome= has it.
  isAtHome =
    path:
    any (home: hasPrefix "/${home}/" "${path}/") [
      "home"
      "root"
      "run/user"
    ];
  parent = disk: dirOf disk.image;

  # A hypervisor connects to the socket, and only then is there a daemon. It ends with the hypervisor.
  share = name: share: {
    unit = "blixard-share-${name}-0-${share.tag}";
    inherit (share) socket;
    service = {
      description = "${share.source} for the Blixard VM ${name}-0";
      # Without it the guest's file system hangs, also where a switch changes or removes it.
      restartIfChanged = false;
      stopIfChanged = false;
      unitConfig = {
        RequiresMountsFor = path share.source;
        X-StopOnRemoval = false;
      };
      startLimitIntervalSec = 0;
      serviceConfig = confined // {
        ExecStart = shell "exec ${share.command} --fd=3 --sandbox=chroot";
        # A hypervisor can't go on without it.
        ExecStopPost = "+${shell ''
          [ "$SERVICE_RESULT" = success ] || systemctl kill --signal=KILL 'blixard-*@${name}-0.service'
        ''}";
        Slice = "blixard-vms.slice";
        LimitNOFILE = 1048576;
        ReadWritePaths = optional (!share.readOnly) (path share.source);
        ProtectHome = !isAtHome share.source;
        # A guest sets any owner and mode.
        RestrictSUIDSGID = false;
        CapabilityBoundingSet = [
          "CAP_CHOWN"
          "CAP_DAC_OVERRIDE"
          "CAP_DAC_READ_SEARCH"
          "CAP_FOWNER"
          "CAP_FSETID"
          "CAP_MKNOD"
          "CAP_SETFCAP"
          "CAP_SETGID"
          "CAP_SETPCAP"
          "CAP_SETUID"
          "CAP_SYS_CHROOT"
        ];
        PrivateNetwork = true;
        # Not PrivateDevices, which takes CAP_MKNOD away.
        DevicePolicy = "closed";
        RestrictAddressFamilies = [ "AF_UNIX" ];
      };
    };
  };
  shares = concatMap ({ name, value }: map (share name) value.shares) (lib.attrsToList here);

  # Root's part before the gate: it fails with the name of what isn't there.
  prepare =
    name: uses:
    let
      own = "${pkgs.coreutils}/bin/chown ${vms.user}:${vms.group}";
      need = used: ''
        [ -e ${escapeShellArg used} ] || { echo ${escapeShellArg "blixard: ${name}-0 doesn't start: ${node.name} has no ${used}"} >&2; exit 1; }
      '';
    in
    ''
      set -eu
    ''
    + concatMapStrings need (
      map (share: share.source) uses.shares
      ++ uses.directories
      ++ map (disk: disk.image) uses.disks
      ++ map (interface: "/sys/class/net/${interface.link}") uses.interfaces
      ++ map (path: "/sys/bus/pci/devices/${path}") uses.pci
    )
    + concatMapStrings (disk: ''
      ${own} ${escapeShellArg disk.image}
    '') uses.disks
    # They may have been plugged in before the host had the rules below.
    + lib.optionalString (uses.usb != [ ]) ''
      ${config.systemd.package}/bin/udevadm trigger --settle --subsystem-match=usb
    ''
    + concatMapStrings (interface: ''
      ${ip} link delete ${interface.id} 2> /dev/null || true
      ${ip} link add link ${interface.link} name ${interface.id} address ${interface.mac} type macvtap mode ${interface.mode}
      ${ip} link set ${interface.id} allmulticast on up
      read -r index < /sys/class/net/${interface.id}/ifindex
      ${own} "/dev/tap$index"
    '') uses.interfaces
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
      paths = lib.filter (used: !isDevice used) (uses.directories ++ map parent uses.disks);
    in
    {
      overrideStrategy = "asDropin";
      restartIfChanged = false;
      stopIfChanged = false;
      # So systemd stops the VM before the daemons of its shares.
      after = map (share: "blixard-share-${name}-0-${share.tag}.service") uses.shares;
      unitConfig.RequiresMountsFor = map path paths;
      serviceConfig = {
        ExecStartPre = "+${shell (prepare name uses)}";
        ReadWritePaths = map (used: path "-${used}") paths;
        DeviceAllow =
          map (disk: "${path disk.image} rw") (lib.filter (disk: isDevice disk.image) uses.disks)
          ++ optional (uses.interfaces != [ ]) "char-macvtap rw"
          ++ optionals (uses.pci != [ ]) [
            "/dev/vfio/vfio rw"
            "char-vfio rw"
          ]
          ++ optional (uses.usb != [ ]) "char-usb_device rw";
      }
      // lib.optionalAttrs (any isAtHome paths) { ProtectHome = false; }
      // lib.optionalAttrs (uses.interfaces != [ ]) {
        ExecStopPost = "+${
          shell (
            concatMapStrings (interface: ''
              ${ip} link delete ${interface.id} 2> /dev/null
            '') uses.interfaces
            + "true"
          )
        }";
      }
      // lib.optionalAttrs (uses.usb != [ ]) {
        # libusb hears of devices by it.
        RestrictAddressFamilies = [ "AF_NETLINK" ];
      };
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

    systemd.sockets = lib.listToAttrs (
      map (
        share:
        lib.nameValuePair share.unit {
          description = "Socket of ${share.service.description}";
          wantedBy = [ "sockets.target" ];
          listenStreams = [ share.socket ];
          socketConfig = {
            SocketUser = vms.user;
            SocketMode = "0600";
            RemoveOnStop = true;
          };
        }
      ) shares
    );

    # A device may be plugged in anew while the VM runs.
    services.udev.extraRules = concatMapStrings (
      device:
      let
        keys = lib.listToAttrs (
          map (
            pair:
            let
              parts = lib.splitString "=" pair;
            in
            # As sysfs writes them.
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

    boot.kernelModules =
      optional (all (uses: uses.interfaces) != [ ]) "macvtap"
      ++ optional (all (uses: uses.pci) != [ ]) "vfio-pci";
  };
}
