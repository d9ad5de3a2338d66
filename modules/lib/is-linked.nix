# { lib } → a NixOS configuration → path → whether something other than a declared mount links or binds it to another place.
{ lib }:
config:
let
  inherit (import ./host-paths.nix { inherit lib; }) isWithin;
  inherit (config.systemd) services tmpfiles;
  firstMatches =
    pattern: texts: lib.concatLists (lib.remove null (map (builtins.match pattern) texts));

  inRules = firstMatches " *L[^ ]* +['\"]?([^ '\"]+).*" tmpfiles.rules;
  isLink = entries: lib.any (entry: lib.hasPrefix "L" entry.type) (lib.attrValues entries);
  inSettings = lib.concatMap (paths: lib.attrNames (lib.filterAttrs (_: isLink) paths)) (
    lib.attrValues tmpfiles.settings
  );
  # The impermanence module has a service for each of its files.
  ofImpermanence = firstMatches "Bind mount or link .* to '?([^']+)'?" (
    map (name: services.${name}.description) (
      lib.filter (lib.hasPrefix "persist-") (lib.attrNames services)
    )
  );
  secrets = lib.attrValues (config.sops.secrets or { }) ++ lib.attrValues (config.age.secrets or { });

  links = inRules ++ inSettings ++ ofImpermanence ++ lib.catAttrs "path" secrets;
in
path: lib.any (link: isWithin link path) links
