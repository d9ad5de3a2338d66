# The changes to a replica whose volumes and shares are on shared storage.
{ lib }:
let
  inherit (lib) filter optionalAttrs;

  # Each replica's images are in a directory of its own.
  directoryOf = instance: vm: "${vm.sharedStorage.mountPoint}/blixard/${instance}";
  relocate =
    instance: vm: volume:
    volume
    //
      optionalAttrs
        (vm.sharedStorage.mountPoint != null && lib.any (own: own.image == volume.image) vm.ownVolumes)
        {
          image = "${directoryOf instance vm}/${lib.removePrefix "./" volume.image}";
        };
in
{
  inherit directoryOf relocate;

  # The launcher checks these paths, and the host syncs them after each run; see agent/host/src/shared_storage.rs.
  withSharedStorage =
    vm: microvm:
    let
      volumes = map (relocate microvm.hostName vm) microvm.volumes;
      shares = filter (share: vm.isOnSharedStorage share.source) microvm.shares;
      storage = {
        inherit (vm.sharedStorage) mountPoint;
        images = map (volume: {
          inherit (volume) autoCreate readOnly;
          path = volume.image;
        }) (filter (volume: vm.isOnSharedStorage volume.image) volumes);
        directories = map (share: share.source) shares;
        daemons = map (share: "blixard-share-${microvm.hostName}-${share.tag}.service") (
          filter (share: share.proto == "virtiofs" && !share.readOnly) shares
        );
      };
    in
    optionalAttrs (vm.sharedStorage.mountPoint != null) {
      inherit volumes;
      binScripts = microvm.binScripts // {
        blixard-shared-storage = "#: storage ${builtins.toJSON storage}\n";
      };
    };
}
