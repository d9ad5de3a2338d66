# Build-time checks of VMs whose volumes are replicated or moved.
{ config, lib, ... }:
let
  inherit (lib) filter head optional;
  cfg = config.services.blixard;
  vms = lib.defaultTo { } cfg.vms;
  minimumQemu = "10.0";

  # The relay copies only the files directly in the VM's directory.
  isCopied = volume: builtins.match "([.]/)?[^./][^/]*" volume.image != null;

  refusals =
    vm:
    let
      inherit (vm.evaluated.config) microvm;
      isReplicated = vm.volumes.replicas > 1;
      setting = if isReplicated then "volumes.replicas = 2" else "volumes.moveOnDrain";
      qemu = lib.getVersion microvm.qemu.package;
      uncopied = filter (volume: !isCopied volume) vm.persistentVolumes;
      notRaw = filter (volume: volume.imageType or "raw" != "raw") vm.persistentVolumes;
    in
    optional (vm.volumes.syncEveryWrite && !isReplicated) ''
      volumes.syncEveryWrite applies to a standby host, and the VM has none.
      Set the VM's option volumes.replicas = 2, or remove volumes.syncEveryWrite.
    ''
    ++ lib.optionals ((isReplicated || vm.volumes.moveOnDrain) && vm.sharedStorage.mountPoint == null) (
      optional (vm.host != null) ''
        ${setting} needs a second host, but the VM is pinned to ${vm.host}.
        Remove the VM's option host, and use requires to limit the VM to certain hosts. To keep it pinned, remove ${setting} and use backups.
      ''
      ++ optional (vm.diskMiB == 0 && uncopied == [ ]) ''
        ${setting} is set, but the VM has no volumes: its diskMiB is 0.
        Declare a volume in microvm.volumes, or set diskMiB for prebuilt runners. A VM without volumes moves and fails over without ${setting}.
      ''
      ++ optional (uncopied != [ ]) ''
        ${setting} cannot copy the volume "${(head uncopied).image}", which is hidden, in a subdirectory or outside the VM's directory.
        Use a plain file name such as "data.img", and move the existing image there while the VM is stopped.
      ''
    )
    ++ lib.optionals isReplicated (
      optional (vm.hypervisor != "qemu") ''
        volumes.replicas = 2 requires QEMU, because ${vm.hypervisor} cannot mirror a disk.
        Use the hypervisor "qemu". To keep ${vm.hypervisor}, remove volumes.replicas, and use backups and volumes.moveOnDrain = true.
      ''
      ++ optional (vm.config != null && vm.hypervisor == "qemu" && lib.versionOlder qemu minimumQemu) ''
        volumes.replicas = 2 requires QEMU ${minimumQemu} or newer, but the VM has QEMU ${qemu}.
        Update nixpkgs, or set microvm.qemu.package in its config to a newer QEMU.
      ''
      ++ optional (vm.config != null && microvm.socket == null) ''
        volumes.replicas = 2 requires QEMU's control socket, through which the mirror is set up.
        Remove microvm.socket = null from its config.
      ''
      ++ optional (notRaw != [ ]) ''
        volumes.replicas = 2 requires raw images, but the volume "${(head notRaw).image}" has imageType = "${(head notRaw).imageType}".
        Convert the image with `qemu-img convert -O raw` while the VM is stopped, and remove imageType.
      ''
    );

  # lib.mkManifest has no host settings. Hosts that join with the secret or a token need not be declared, so this is only a hint.
  hasOneHost =
    cfg ? settings
    &&
      lib.length (
        lib.unique (
          [ cfg.settings.node.name ]
          ++ map (server: head (lib.splitString "@" server)) cfg.settings.cluster.servers
          ++ lib.attrNames cfg.nodes
        )
      ) == 1;
  warnings =
    vm:
    optional (vm.volumes.replicas > 1 && hasOneHost) ''
      volumes.replicas = 2 needs a second host, but only ${cfg.settings.node.name} is declared. The VM has one copy until another host joins.
      Add a host, and list it in services.blixard.settings.cluster.servers.
    '';

  ofEachVm =
    messages:
    lib.concatLists (
      lib.mapAttrsToList (name: vm: map (text: "services.blixard.vms.${name}: ${text}") (messages vm)) vms
    );
in
{
  config = lib.mkIf (cfg.enable or true) {
    assertions = map (message: {
      assertion = false;
      inherit message;
    }) (ofEachVm refusals);
    warnings = ofEachVm warnings;
  };
}
