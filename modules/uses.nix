# The things of its host that a VM uses, beside those that every host has: directories, disks, interfaces and devices.
# `microvm` is the guest's config.microvm, with the identity of its one replica.
{ lib }:
let
  inherit (lib)
    filter
    hasPrefix
    optionals
    unique
    ;
  isOfHost = volume: hasPrefix "/" volume.image;
in
microvm:
let
  shares = proto: filter (share: share.proto == proto) microvm.shares;
  disks = filter isOfHost microvm.volumes;
  interfaces = filter (interface: interface.type == "macvtap") microvm.interfaces;
  ofBus = bus: map (device: device.path) (filter (device: device.bus == bus) microvm.devices);
  uses = {
    # Served by a virtiofs daemon each, which is root.
    shares = map (share: {
      inherit (share)
        readOnly
        socket
        source
        tag
        ;
      # A line for a shell: microvm.nix lets one fill in the number of processors.
      command = lib.concatStringsSep " " (
        [
          (lib.getExe microvm.virtiofsd.package)
          "--shared-dir=${lib.escapeShellArg share.source}"
          "--thread-pool-size=${toString microvm.virtiofsd.threadPoolSize}"
          "--cache=${share.cache}"
        ]
        ++ optionals share.posixAcl [
          "--posix-acl"
          "--xattr"
        ]
        ++ optionals (microvm.virtiofsd.inodeFileHandles != null) [
          "--inode-file-handles=${microvm.virtiofsd.inodeFileHandles}"
        ]
        ++ optionals (microvm.hypervisor == "crosvm") [ "--tag=${share.tag}" ]
        ++ optionals share.readOnly [ "--readonly" ]
        ++ microvm.virtiofsd.extraArgs
        ++ share.extraArgs
      );
    }) (shares "virtiofs");
    # Opened by the hypervisor itself, as its user.
    directories = map (share: share.source) (filter (share: !share.readOnly) (shares "9p"));
    disks = map (volume: { inherit (volume) image; }) disks;
    interfaces = map (interface: {
      inherit (interface) id mac;
      inherit (interface.macvtap) link mode;
    }) interfaces;
    pci = ofBus "pci";
    usb = ofBus "usb";
  };
in
uses
// {
  # For people.
  words = unique (
    filter (source: source != builtins.storeDir) (
      map (share: share.source) uses.shares ++ uses.directories
    )
    ++ map (disk: disk.image) uses.disks
    ++ map (interface: "the interface ${interface.link}") uses.interfaces
    ++ map (path: "the PCI device ${path}") uses.pci
    ++ map (path: "the USB device ${path}") uses.usb
  );
}
