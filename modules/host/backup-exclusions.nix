# The volumes that this host's backups leave out. As an option of the VM, a change would alter its runner and restart it.
{ config, lib, ... }:
let
  inherit (lib) types;
  cfg = config.services.blixard;
  inherit (cfg.backups) exclude;
  imageDevices = import ../image/devices.nix { inherit lib; };

  imagesOf =
    vm:
    if vm.image != null then
      map (disk: disk.file) (imageDevices.disks vm.image)
      ++ lib.optional (vm.image.firmware == "uefi") "efivars.img"
    else
      map (volume: lib.removePrefix "./" volume.image) vm.persistentVolumes;

  # For any other VM, the backup warns of a wrong name.
  checkable = lib.filterAttrs (
    name: vm: exclude ? ${name} && (vm.config != null || vm.image != null)
  ) (lib.defaultTo { } cfg.vms);
  check =
    name: vm:
    map (image: {
      assertion = lib.elem image (imagesOf vm);
      message = ''
        services.blixard.backups.exclude.${name}: the VM has no persistent volume "${image}".
        Remove it, or use one of these names: ${toString (imagesOf vm)}
      '';
    }) exclude.${name};
in
{
  options.services.blixard.backups.exclude = lib.mkOption {
    type = types.attrsOf (types.listOf types.nonEmptyStr);
    default = { };
    example.media = [ "cache.img" ];
    description = ''
      Images that this host's backups leave out, by the name of their VM. A backup that lacks any other volume fails, so list
      passed-through disks and images outside the VM's directory by their path. A restore keeps their current data. They are still
      replicated, moved and included in snapshots. Set it on every host that can run the VM. A change restarts no VM.
    '';
  };

  config = lib.mkIf (cfg.enable && exclude != { }) {
    services.blixard.settings.backups = { inherit exclude; };
    assertions = lib.concatLists (lib.mapAttrsToList check checkable);
  };
}
