# The identity of a replica: names and addresses that two VMs on one network or one host may not share.
#
# The identity is overlaid on the guest's evaluated config.microvm and passed to microvm.nix's runner builder. The guest
# is therefore evaluated once and its disk is built once: 30 replicas take 1.4 s longer to evaluate than one, whereas
# extendModules takes about 1 s each. The host name and machine ID are passed on the kernel command line.
{ lib }:
let
  inherit (lib) stringLength substring;
  inherit (import ../lib/replica-names.nix { inherit lib; })
    asUuid
    interfaceName
    macAddress
    machineId
    ;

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
