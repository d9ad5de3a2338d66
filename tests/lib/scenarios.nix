# { lib } → the directory of each scenario in tests/scenarios/AREA/NAME, by name.
{ lib }:
let
  directoriesIn =
    parent:
    lib.mapAttrs (name: _: parent + "/${name}") (
      lib.filterAttrs (_: type: type == "directory") (builtins.readDir parent)
    );
  scenariosIn =
    area: lib.filterAttrs (_: path: builtins.pathExists (path + "/nodes.nix")) (directoriesIn area);
  unique =
    name: paths:
    if lib.length paths == 1 then
      lib.head paths
    else
      throw "duplicate scenario ${name} in the areas ${
        lib.concatMapStringsSep " and " (path: baseNameOf (dirOf path)) paths
      }";
in
lib.zipAttrsWith unique (map scenariosIn (lib.attrValues (directoriesIn ../scenarios)))
