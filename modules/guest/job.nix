# For a microVM that runs as a task: runs one job, records its exit status, and stops the guest.
#
# The status is written to a small disk, because every hypervisor has disks and the job's output cannot be mistaken for it. The
# launcher reads the disk when the hypervisor has exited.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  image = "job-status.disk";
  header = "blixard-job";

  # `record OLD NEW…` replaces the state on the disk that is in the state OLD, and fails if there is none.
  record = pkgs.writeShellScript "blixard-job-record" ''
    set -eu
    old="${header} $1"
    shift
    for disk in /dev/vd*; do
      if head -c ''${#old} "$disk" | grep -qxF "$old"; then
        printf '%-511s\n' "${header} $*" | dd of="$disk" conv=notrunc,fsync status=none
        exit
      fi
    done
    echo "no disk is in the state \"$old\": the job has already run, or the runner lacks ${image}" >&2
    exit 1
  '';

  # cloud-hypervisor boots the guest again after a reboot. The others exit, and not all of them can power off.
  stop = if config.microvm.hypervisor == "cloud-hypervisor" then "poweroff" else "reboot";
in
{
  options.blixard.job.script = lib.mkOption {
    type = lib.types.lines;
    example = "restic check";
    description = ''
      Shell commands that the guest runs once it has booted. Their exit status is the task's. They run in
      `systemd.services.blixard-job`, where `path`, `after` and `serviceConfig` can be set.
    '';
  };

  config = {
    microvm = {
      # After the others, so that they keep their drive letters.
      volumes = lib.mkAfter [
        {
          inherit image;
          autoCreate = false;
          mountPoint = null;
          size = 0;
        }
      ];
      # 12 KiB, because Blixard's other small disks are recognised by their sizes.
      preStart = ''
        printf '%-12287s\n' '${header} pending' > ${image}
      '';
    };
    systemd.services.blixard-job = {
      description = "Job of this Blixard task";
      wantedBy = [ "multi-user.target" ];
      after = [ "network.target" ];
      inherit (config.blixard.job) script;
      unitConfig = {
        SuccessAction = stop;
        FailureAction = stop;
      };
      serviceConfig = {
        Type = "oneshot";
        StandardOutput = "journal+console";
        # This fails in a guest that was reset during its job, so the job never runs twice.
        ExecStartPre = [ "+${record} pending started" ];
        ExecStopPost = [ "+${record} started $EXIT_CODE $EXIT_STATUS" ];
      };
    };
  };
}
