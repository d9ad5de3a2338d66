# Explains why a share of a guest is rejected, and prints what can replace it.
{ lib }:
let
  inherit (lib) hasPrefix;
  inherit (lib.strings) escapeNixString;
  inherit (import ../lib/host-paths.nix { inherit lib; }) isHidden isInStore isOfSecrets;
in
name: vm:
let
  inherit (vm.evaluated.config) microvm;

  # QEMU resolves a 9p source in the VM's working directory, where only volumes are kept.
  isRelative = share: !hasPrefix "/" share.source;
  isRejected =
    share:
    if share.proto == "9p" && share.readOnly then
      false
    else if isRelative share then
      true
    else
      vm.host == null
      && share.source != builtins.storeDir
      && !vm.isOnSharedStorage share.source
      && !lib.any (served: served.tag == share.tag) vm.directoryShares;

  refusal =
    share:
    let
      # microvm.nix resolves a relative source in the VM's state directory.
      directory =
        if isRelative share then
          "/var/lib/microvms/${name}/${share.source}"
        else
          lib.removeSuffix "/" share.source;
      image = "${lib.strings.sanitizeDerivationName share.tag}.img";
      volume = "microvm.volumes = [ { image = ${escapeNixString image}; mountPoint = ${escapeNixString (toString share.mountPoint)}; size = 1024; } ];";
      isOverlay = share.mountPoint == microvm.writableStoreOverlay;

      problem =
        if isRelative share then
          ''the share "${share.tag}" has the relative source "${share.source}", but a VM has no directory against which to resolve it.''
        else
          ''the VM uses ${share.source} on its host, but is not pinned to a host. Change the share "${share.tag}" in one of these ways.'';
      readOnly =
        if isRelative share then
          ''* If the guest only reads it, set source = ${escapeNixString directory}; proto = "virtiofs"; readOnly = true;''
        else if share.readOnly || isHidden share.source then
          ''* If the guest only reads it, move it to a directory such as /srv, because VMs cannot see ${directory}, and set proto = "virtiofs"; readOnly = true;''
        else
          ''* If the guest only reads it, set proto = "virtiofs"; readOnly = true; in the share. The VM then runs on the hosts that have the directory.'';
      secrets = ''
        * If it holds secrets, replace the share with this option of the VM for each FILE, which the guest reads from /run/credstore/FILE:
            credentials."FILE" = ${escapeNixString "${if isHidden directory then "/run/secrets" else directory}/FILE"};
          Also remove any fileSystems.${escapeNixString (toString share.mountPoint)} from the guest.'';
      state = ''
        * If it holds state, replace the share with a volume, here of 1 GiB. With the VM's option volumes.replicas = 2${
          lib.optionalString (vm.hypervisor != "qemu") " and hypervisor = \"qemu\""
        }, it fails over.
            ${volume}
          Before the VM first runs in the cluster, stop whatever writes to the directory, and copy it on its host:
            blixard volume import ${name} ${lib.escapeShellArg directory} --image ${image} --size 1G
          For a VM of microvm.nix's host module, use `blixard vm adopt --convert-share` instead. If the VM already runs in the cluster,
          first mount the volume beside the share, and copy the files in the guest.'';
      scratch = ''
        * Replace the share with a volume that is empty at every start, here of 1 GiB:
            ${volume}
          Then set this option of the VM:
            scratchVolumes = [ ${escapeNixString image} ];'';
      pin =
        if isRelative share then
          "* To keep the share, set source = ${escapeNixString directory}; and the VM's option host."
        else if vm.replicas > 1 then
          "* To keep the share, put it on a file system that several hosts mount, and set the VM's option sharedStorage.mountPoint."
        else
          "* To keep the share, set the VM's option host to the name of that host. If several hosts mount the path, set sharedStorage.mountPoint instead.";
      replacements =
        if isOverlay then
          [ scratch ]
        else if isOfSecrets share.source then
          [ secrets ]
        else
          [ readOnly ]
          ++ lib.optionals (!isInStore share.source) [
            secrets
            state
          ];
    in
    lib.concatLines ([ problem ] ++ replacements ++ [ pin ]);
in
map refusal (lib.filter isRejected microvm.shares)
