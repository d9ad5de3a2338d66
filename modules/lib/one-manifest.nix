# Fails if two hosts declare different manifests, which would leave one manifest pending after every switch.
{
  lib,
  runCommand,
  # name → NixOS configuration
  hosts,
}:
let
  members = lib.filterAttrs (_: host: host.config.services.blixard.enable or false) hosts;
  carried = lib.filterAttrs (_: file: file != null) (
    lib.mapAttrs (_: host: host.config.services.blixard.manifestFile) members
  );
  byManifest = lib.groupBy (name: builtins.unsafeDiscardStringContext "${carried.${name}}") (
    lib.attrNames carried
  );
in
if lib.length (lib.attrNames byManifest) <= 1 then
  runCommand "one-manifest" { } "touch $out"
else
  throw ''
    Hosts declare different manifests: ${
      lib.concatMapStringsSep "; " (lib.concatStringsSep ", ") (lib.attrValues byManifest)
    }.
    Set manifestFile on all hosts to the result of one lib.mkManifest call, or give them the same services.blixard.vms.
  ''
