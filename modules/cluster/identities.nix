# Rejects instances that would have the same MAC address, tap, share socket, vsock CID or runner.
#
# Any two VMs may share a host, and all VMs may share a network.
{ config, lib, ... }:
let
  inherit (lib)
    concatLists
    concatMap
    elem
    filter
    groupBy
    length
    mapAttrsToList
    ;
  cfg = config.services.blixard;
  eachVm = import ../lib/each-vm.nix cfg;
  replica = import ../guest/replica.nix { inherit lib; };
  imageDevices = import ../image/devices.nix { inherit lib; };

  # These serve vsock on a socket in the VM's own directory.
  withPrivateVsock = [
    "cloud-hypervisor"
    "firecracker"
  ];
  # Each attribute has one element for each replica.
  summaryOf =
    name: vm:
    let
      guests = lib.optionals (vm.config != null) (lib.genList (replica name vm) vm.replicas);
      interfaces =
        if vm.image != null then
          lib.genList (imageDevices.interfaces name vm.image) vm.replicas
        else
          lib.catAttrs "interfaces" guests;
    in
    {
      interfaces = map (map (interface: {
        inherit (interface) id mac type;
      })) interfaces;
      shareSockets = map (
        guest: lib.catAttrs "socket" (filter (share: share.proto == "virtiofs") guest.shares)
      ) guests;
      vsockCids = map (
        guest:
        lib.optional (guest.vsock.cid != null && !elem guest.hypervisor withPrivateVsock) guest.vsock.cid
      ) guests;
    };

  # Takes a function from a VM's part to a list of values for each replica. Returns all values, with their instances.
  claims =
    valuesOf:
    concatLists (
      mapAttrsToList (
        name: part:
        concatLists (
          lib.imap0 (
            k:
            map (value: {
              inherit value;
              inherit (part.summary) host;
              instance = "${name}-${toString k}";
            })
          ) (valuesOf part)
        )
      ) cfg.parts
    );
  links = claims (
    part: map (own: lib.catAttrs "id" (filter (link: link.type != "user") own)) part.summary.interfaces
  );
  linksByName = groupBy (link: link.value) links;
  # VMs that are pinned to different hosts cannot collide.
  mayCollide =
    link:
    link.host == null
    || lib.any (
      other:
      other.instance != link.instance
      && elem other.host [
        null
        link.host
      ]
    ) linksByName.${link.value};

  taken =
    what: fix: claims:
    mapAttrsToList (
      value: same:
      let
        names = lib.unique (lib.catAttrs "instance" same);
        verb = if length names == 1 then "repeats the" else "have the same";
      in
      {
        assertion = length same == 1;
        message = ''
          services.blixard.vms: ${lib.concatStringsSep " and " names} ${verb} ${what}, ${value}.
          ${fix}
        '';
      }
    ) (groupBy (claim: builtins.unsafeDiscardStringContext (toString claim.value)) claims);

  assertions = concatLists [
    (taken "MAC address"
      "Replica K adds K to the guest's mac: reserve one consecutive address for each replica."
      (claims (part: map (map (interface: lib.toLower interface.mac)) part.summary.interfaces))
    )
    (taken "tap" "Give their interfaces different ids." (filter mayCollide links))
    (taken "share socket" "Give their shares different tags." (
      claims (part: part.summary.shareSockets)
    ))
    (taken "vsock CID"
      "Replica K adds K to the guest's microvm.vsock.cid: reserve one consecutive CID for each replica."
      (claims (part: part.summary.vsockCids))
    )
    # Runners are not in the summary, so apps/amendment.py repeats this check.
    (taken "runner" "List every runner once." (
      claims (part: lib.optionals part.summary.isPrebuilt (map lib.singleton part.entry.runners))
    ))
  ];
  areAllValid = concatMap (part: part.refusals) (lib.attrValues cfg.parts) == [ ];
in
{
  services.blixard.ownParts = eachVm (
    name: vm: {
      summary = summaryOf name vm // {
        isPrebuilt = vm.stated.runners;
      };
    }
  );
  assertions = lib.mkIf (cfg.enable or true) (lib.optionals areAllValid assertions);
}
