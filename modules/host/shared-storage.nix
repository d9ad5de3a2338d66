# The shared file systems that this host offers to VMs. Only this host's own configuration grants access to them.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib) listToAttrs nameValuePair;
  inherit (import (pkgs.path + "/nixos/lib/utils.nix") { inherit config lib pkgs; })
    escapeSystemdPath
    ;
  cfg = config.services.blixard;
  inherit (cfg.settings) vms;
  virtiofsd = import ./virtiofsd-units.nix { inherit config lib pkgs; };

  mountPoints = lib.unique cfg.sharedStorage.mountPoints;
  instances = lib.filter (each: lib.elem each.mountPoint mountPoints) (
    lib.optionals (mountPoints != [ ]) (lib.defaultTo [ ] cfg.rendered.sharedInstances)
  );
  sharesOf = each: map (virtiofsd.directory each.instance) each.shares;
  shares = lib.concatMap sharesOf instances;

  monitorName = mountPoint: "blixard-mount-${escapeSystemdPath mountPoint}";
  monitor =
    mountPoint:
    let
      command = "${lib.getExe cfg.package} gate mount --user ${vms.user} --group ${vms.group}";
    in
    {
      description = "Blixard monitor of the shared storage at ${mountPoint}";
      wantedBy = [ "multi-user.target" ];
      # It does not require the mount, and neither the agent nor the fence waits for it. At shutdown, it syncs the writes of the
      # last VMs before the file system is unmounted.
      after = [ "${escapeSystemdPath mountPoint}.mount" ];
      before = [ "blixard-drain.service" ];
      # A VM that is still running needs it to stop, and a hanging mount must not block a switch.
      restartIfChanged = false;
      stopIfChanged = false;
      unitConfig.X-StopOnRemoval = false;
      startLimitIntervalSec = 0;
      serviceConfig = import ../lib/confined.nix // {
        ExecStart = "${command} ${mountPoint}";
        ExecStop = "-${command} --once ${mountPoint}";
        Restart = "always";
        RestartSec = "100ms";
        OOMScoreAdjust = -900;
        UMask = "0077";
        # It accesses the storage as the VM user.
        CapabilityBoundingSet = [
          "CAP_SETGID"
          "CAP_SETUID"
        ];
        # It must see whether the mount is writable.
        ProtectSystem = "full";
        # A private /tmp needs free disk space.
        PrivateTmp = false;
        PrivateDevices = true;
        PrivateNetwork = true;
        MemoryDenyWriteExecute = true;
        RestrictAddressFamilies = [ "AF_UNIX" ];
        SystemCallFilter = [
          "@system-service"
          "~@resources"
        ];
      };
    };

  # Only these VMs name the mount in their sandbox, because setting that up blocks while the storage hangs.
  grant =
    each:
    import ../lib/drop-in.nix
    // {
      after = map (unit: "${unit}.service") (
        [ (monitorName each.mountPoint) ] ++ map (share: share.unit) (sharesOf each)
      );
      environment.BLIXARD_SHARED_STORAGE = each.mountPoint;
      serviceConfig.ReadWritePaths = [ "-${each.mountPoint}" ];
    };
in
{
  options.services.blixard.sharedStorage.mountPoints = lib.mkOption {
    type = lib.types.listOf (import ../lib/mount-point.nix { inherit lib; });
    default = [ ];
    example = [ "/mnt/vms" ];
    description = ''
      Mount points of shared file systems that this host offers to VMs with
      {option}`services.blixard.vms.<name>.sharedStorage.mountPoint`. Mount them with {option}`fileSystems`. Each must be
      the same file system on every host that lists it, and have a directory {file}`blixard` that the VM user can write to.
      No such VM is placed here while its mount is missing or does not respond.
    '';
  };

  config = lib.mkIf (cfg.enable && mountPoints != [ ]) {
    assertions = [
      {
        assertion = cfg.rendered.sharedInstances != null;
        message = ''
          services.blixard on ${config.networking.hostName}: sharedStorage.mountPoints is set, but this host does not know which VMs may use them.
          Set services.blixard.vms on this host too, or manifestFile to the result of lib.mkManifest.
        '';
      }
      {
        # A user that NixOS does not declare comes from a directory service, which gives it one uid everywhere.
        assertion = config.users.users ? ${vms.user} -> config.users.users.${vms.user}.uid or null != null;
        message = ''
          services.blixard on ${config.networking.hostName}: the user ${vms.user} has no fixed uid, so on other hosts its volumes on shared storage may belong to another user.
          Set users.users.${vms.user}.uid to the same number on every host. If the user exists already, use the number that `id -u ${vms.user}` prints.
        '';
      }
    ];

    systemd.services = listToAttrs (
      map (mountPoint: nameValuePair (monitorName mountPoint) (monitor mountPoint)) mountPoints
      ++ map (share: nameValuePair share.unit share.service) shares
      ++ lib.concatMap (each: [
        (nameValuePair "blixard-auto@${each.instance}" (grant each))
        (nameValuePair "blixard-vm@${each.instance}" (grant each))
      ]) instances
    );
    systemd.sockets = listToAttrs (map (share: nameValuePair share.unit share.socket) shares);
  };
}
