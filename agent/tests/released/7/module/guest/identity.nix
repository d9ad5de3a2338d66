# The identity of a replica: names and addresses that two VMs on one network or one host may not share.
#
# The identity is overlaid on the guest's evaluated config.microvm and passed to microvm.nix's runner builder. The guest
# is therefore evaluated once and its disk is built once: 30 replicas take 1.4 s longer to evaluate than one, whereas
# extendModules takes about 1 s each. The host name and machine ID are passed on the kernel command line.
{ lib }:
let
  inherit (lib)
    concatStrings
    concatStringsSep
    drop
    fixedWidthString
    fromHexString
    genList
    splitString
    stringLength
    substring
    take
    toHexString
    toLower
    ;

  # Linux allows 15 characters. A longer name is truncated and made unique with a hash.
  interfaceName =
    id: k:
    let
      name = "${id}-${toString k}";
    in
    if stringLength name <= 15 then
      name
    else
      "${substring 0 6 id}-${substring 0 8 (builtins.hashString "sha256" name)}";

  # The path of a Unix socket has at most 107 bytes.
  shareSocket =
    instance: tag:
    let
      path = name: "/run/blixard-shares/${instance}-${name}.sock";
    in
    if stringLength (path tag) <= 107 then
      path tag
    else
      path (substring 0 12 (builtins.hashString "sha256" tag));

  # k is added to the last three bytes.
  macAddress =
    mac: k:
    let
      bytes = splitString ":" mac;
      sum = lib.mod (fromHexString (concatStrings (drop 3 bytes)) + k) 16777216;
      hex = fixedWidthString 6 "0" (toLower (toHexString sum));
    in
    concatStringsSep ":" (take 3 bytes ++ genList (n: substring (2 * n) 2 hex) 3);

  machineId = instance: substring 0 32 (builtins.hashString "sha256" "blixard:${instance}");
  asUuid =
    id:
    concatStringsSep "-" [
      (substring 0 8 id)
      (substring 8 4 id)
      (substring 12 4 id)
      (substring 16 4 id)
      (substring 20 12 id)
    ];
in
# Replica k of the VM `name`, whose options are `vm`.
name: vm: k:
let
  inherit (vm.evaluated.config) microvm;
  instance = "${name}-${toString k}";
  # The user may set a machine ID, for example to keep that of a migrated machine.
  ownId =
    if microvm.machineId == null then
      machineId instance
    else
      lib.replaceStrings [ "-" ] [ "" ] microvm.machineId;
  # QEMU would attach an interface of type "bridge" itself, using a setuid helper.
  interfaces = map (
    interface:
    interface
    // {
      type = if interface.type == "bridge" then "tap" else interface.type;
      id = if vm.keepInterfaceNames == true then interface.id else interfaceName interface.id k;
      declaredId = interface.id;
      # "/none" makes the launcher leave the tap unbridged.
      bridge = if lib.elem interface.id vm.unbridgedInterfaces then "/none" else interface.bridge;
      mac = macAddress interface.mac k;
    }
  ) microvm.interfaces;
  bridged = lib.filter (interface: interface.type == "tap" && interface.bridge != null) interfaces;
in
{
  hostName = instance;
  machineId = asUuid ownId;
  socket = if microvm.socket == null then null else "${instance}.sock";
  vsock = microvm.vsock // {
    cid = if microvm.vsock.cid == null then null else microvm.vsock.cid + k;
  };
  inherit interfaces;
  kernelParams = microvm.kernelParams ++ [
    "systemd.hostname=${if vm.hostName == null then instance else vm.hostName}"
    "systemd.machine_id=${ownId}"
  ];
  # The share's daemon is socket-activated when the hypervisor connects.
  shares = map (
    share:
    share
    // lib.optionalAttrs (share.proto == "virtiofs") {
      socket = shareSocket instance share.tag;
    }
  ) microvm.shares;
  # These scripts use the declared interface names instead of the replica's, and a different user. Blixard does their
  # work itself.
  binScripts =
    removeAttrs microvm.binScripts [
      "macvtap-down"
      "macvtap-up"
      "pci-setup"
      "tap-down"
      "tap-up"
      "virtiofsd-run"
    ]
    // lib.optionalAttrs (bridged != [ ]) {
      blixard-bridges = lib.concatLines (
        map (interface: "#: ${interface.id} ${interface.bridge}") bridged
      );
    };
}
