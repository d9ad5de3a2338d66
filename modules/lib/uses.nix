# The host resources that a VM uses: directories, disks, interfaces and devices. `microvm` is the configuration of its
# first replica.
{ lib }:
let
  inherit (lib) filter hasPrefix unique;
  virtiofsd = import ./virtiofsd.nix { inherit lib; };
  inherit (import ./host-paths.nix { inherit lib; }) isInStore;
in
vm: microvm:
let
  # A relative source must not reach the host's units, which would resolve it against the host's root.
  shares = proto: filter (share: share.proto == proto && hasPrefix "/" share.source) microvm.shares;
  portable = lib.optional (vm.storeShare != null) vm.storeShare ++ vm.directoryShares;
  isPortable = share: lib.any (other: other.tag == share.tag) portable;
  # Any host that has the link can create a macvtap, except in the mode that takes the link away from it.
  interfaces = filter (
    interface: interface.type == "macvtap" && (vm.host != null || interface.macvtap.mode == "passthru")
  ) microvm.interfaces;
  ofBus = bus: map (device: device.path) (filter (device: device.bus == bus) microvm.devices);
  sources = map (share: share.source);
  uses = {
    # Each is served by a virtiofsd that runs as root. A guest never writes to its host's store.
    shares = map (
      declared:
      let
        share = declared // {
          readOnly = declared.readOnly || isInStore declared.source;
        };
      in
      {
        inherit (share)
          readOnly
          socket
          source
          tag
          ;
        command = virtiofsd microvm share;
      }
    ) (filter (share: !isPortable share) (shares "virtiofs"));
    # Opened by the hypervisor itself, as its user.
    directories = sources (filter (share: !share.readOnly) (shares "9p"));
    readOnlyDirectories = sources (filter (share: share.readOnly) (shares "9p"));
    paths = lib.defaultTo [ ] vm.hostPaths;
    disks = map (volume: { inherit (volume) image; }) (
      filter (volume: hasPrefix "/" volume.image) vm.persistentVolumes
    );
    interfaces = map (interface: { inherit (interface.macvtap) link mode; }) interfaces;
    pci = ofBus "pci";
    usb = ofBus "usb";
  };
in
uses
// {
  # Human-readable descriptions. They are part of the manifest, so do not reword them.
  words = unique (
    filter (source: source != builtins.storeDir) (sources uses.shares ++ uses.directories)
    ++ map (disk: disk.image) uses.disks
    ++ map (interface: "the interface ${interface.link}") uses.interfaces
    ++ map (path: "the PCI device ${path}") uses.pci
    ++ map (path: "the USB device ${path}") uses.usb
  );
}
