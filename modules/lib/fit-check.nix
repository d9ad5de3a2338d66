# Fails to build unless the VMs fit the hosts, also after the loss of any one. It runs the real scheduler.
{
  lib,
  runCommand,
  writeText,
  # The package for the system that builds the check.
  package,
  # name → NixOS configuration
  hosts,
  # name → { cpus, memoryMiB, diskMiB } of the machine, before the host's reserve and overcommit
  capacities,
}:
let
  members = lib.filterAttrs (_: host: host.config.services.blixard.enable or false) hosts;
  manifests = lib.filter (file: file != null) (
    lib.mapAttrsToList (_: host: host.config.services.blixard.manifestFile) members
  );
  machine =
    name: host:
    let
      capacity =
        capacities.${name} or (throw "lib.mkFitCheck: capacities has no entry for the host ${name}.");
      amount = field: capacity.${field} or (throw "lib.mkFitCheck: capacities.${name} has no ${field}.");
    in
    lib.genAttrs [ "cpus" "memoryMiB" "diskMiB" ] amount
    // {
      config = host.config.environment.etc."blixard/config.toml".source;
      inherit (host.pkgs.stdenv.hostPlatform) system;
    };
  machines = writeText "blixard-hosts.json" (builtins.toJSON (lib.mapAttrsToList machine members));
in
if manifests == [ ] then
  throw "lib.mkFitCheck: no host declares a manifest. Set services.blixard.vms or services.blixard.manifestFile."
else
  runCommand "blixard-fit" { } ''
    ${lib.getExe package} check-fit ${lib.head manifests} ${machines}
    touch $out
  ''
