# The placement and scheduling options reach the manifest, and a manifest without them stays as older agents know it.
{
  lib,
  pkgs,
  runCommand,
}:
let
  manifest =
    blixard:
    (import ../lib/alone.nix { inherit lib pkgs; } { services.blixard = blixard; })
    .services.blixard.rendered.manifest;
  vm = {
    runners = [ "/nix/store/${lib.concatStrings (lib.genList (_: "0") 32)}-a" ];
    vcpus = 1;
    memoryMiB = 96;
  };
  rules = {
    affinity = [ "a" ];
    antiAffinity = [ "b" ];
    preferredAffinity = [ "c" ];
    preferredAntiAffinity = [ "d" ];
    preferredLabels.disk = "ssd";
    failback = true;
    spread = "rack";
    everywhere = true;
  };
  order = {
    after = [ "e" ];
    afterTimeoutSeconds = 60;
  };
  scheduling = {
    strategy = "pack";
    preemption = true;
    rebalance = true;
    reserveFailoverCapacity = true;
  };
  plain = manifest { vms.web = vm; };
  full = manifest {
    inherit scheduling;
    vms.web =
      vm
      // order
      // {
        placement = rules // {
          preferredHosts = [ "Alpha" ];
        };
      };
  };
in
assert !(plain.cluster ? scheduling) && !(plain.vms.web ? placement);
assert full.cluster.scheduling == scheduling;
assert full.vms.web.placement == rules // order // { preferredHosts = [ "alpha" ]; };
runCommand "placement" { } "touch $out"
