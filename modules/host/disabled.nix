# What happens when a switch disables Blixard, or removes the module: the guests shut down, and the GC roots are removed.
#
# Such a switch stops the removed units one by one, in no order. It would kill the VMs with automatic failover, and take the
# relay away from the others. So it leaves alone what a guest needs, and blixard-disable.service stops that after the guests.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (import (pkgs.path + "/nixos/lib/utils.nix") { inherit config lib pkgs; })
    escapeSystemdExecArg
    ;
  cfg = config.services.blixard;

  # The agent renews the lease meanwhile, or the fence would suspend a guest that takes longer than that.
  needed = {
    service = [
      "blixard"
      "blixard-consoles"
      "blixard-fence"
      "blixard-relay"
      "blixard-relay-shutdown"
      "blixard-taps"
    ];
    slice = [
      "blixard-fenced"
      "blixard-vms"
    ];
    socket = [ "blixard-relay" ];
  };
  kept =
    names:
    lib.genAttrs names (_: {
      unitConfig.X-StopOnRemoval = false;
    });
  unitsOf = type: map (name: "${name}.${type}");

  # While this file exists, the agent cannot start a VM again, and the launcher records no exit.
  marker = "/run/blixard/disabling";
  startsUnlessDisabling.unitConfig.ConditionPathExists = "!${marker}";

  # A switch holds this lock while it stops the removed units. Nothing else tells its stop from an operator's, because the new
  # system is activated only afterwards.
  switchLock = "/run/nixos/switch-to-configuration.lock";

  # Only a stop by a switch has any effect, and a restart has none. A shutdown has its own order, and drains the host instead.
  # Each VM's unit is stopped as soon as its guest has exited, because an automatic restart ignores the condition.
  script = ''
    [ -e ${switchLock} ] || exit 0
    if ${pkgs.util-linux}/bin/flock --shared --nonblock ${switchLock} true; then exit 0; fi
    [ "$(systemctl is-system-running)" != stopping ] || exit 0
    systemctl list-jobs --no-legend blixard-disable.service | grep -qw stop || exit 0
    touch ${marker}
    for unit in $(systemctl list-units --plain --no-legend --full --state=active,activating 'blixard-auto@*' 'blixard-vm@*' | cut -d' ' -f1); do
      { systemctl start "blixard-stop@''${unit#*@}"; systemctl stop "$unit"; } &
    done
    wait
    systemctl stop ${toString (lib.concatLists (lib.mapAttrsToList unitsOf needed))}
  '';

  disable = {
    description = "Shutdown of the VMs when Blixard is disabled";
    wantedBy = [ "multi-user.target" ];
    # A rollback to a release without this unit must not stop it. So it stops only with a unit that those releases have too.
    partOf = [ "blixard-addresses.service" ];
    after = [ "blixard-addresses.service" ];
    unitConfig.X-StopOnRemoval = false;
    restartIfChanged = false;
    serviceConfig = import ../lib/confined.nix // {
      Type = "oneshot";
      RemainAfterExit = true;
      ExecStop = "${pkgs.runtimeShell} -c ${escapeSystemdExecArg script}";
      ExecStopPost = "${pkgs.coreutils}/bin/rm -f ${marker}";
      # Each VM has its own stop timeout.
      TimeoutStopSec = "infinity";
      ReadWritePaths = [ "-/run/blixard" ];
      CapabilityBoundingSet = "";
      # A private /tmp needs free disk space.
      PrivateTmp = false;
      PrivateDevices = true;
      RestrictAddressFamilies = [ "AF_UNIX" ];
      SystemCallFilter = [ "@system-service" ];
    };
  };
in
{
  config = lib.mkMerge [
    (lib.mkIf cfg.enable {
      systemd.services = lib.recursiveUpdate (kept needed.service) {
        blixard-disable = disable;
        # A switch stops only active units, so these start again after an operator has stopped them.
        blixard-fence.upholds = [
          "blixard-addresses.service"
          "blixard-disable.service"
        ];
        "blixard-auto@" = startsUnlessDisabling;
        "blixard-vm@" = startsUnlessDisabling;
      };
      systemd.slices = kept needed.slice;
      systemd.sockets = kept needed.socket;
    })

    (lib.mkIf (!cfg.enable) {
      systemd.tmpfiles.settings."10-blixard" = {
        "/nix/var/nix/gcroots/blixard".R = { };
        "/nix/var/nix/gcroots/blixard-amended".R = { };
      };
    })
  ];
}
