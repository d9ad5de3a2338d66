# The files that the package is built from. Test files are left out, so that editing them does not rebuild it.
#
# This uses only builtins, because tests/packaging/check_sources.py evaluates it without nixpkgs.
let
  # Regular expressions for the paths of files and directories, relative to this one.
  excluded = [
    ".*/(tests|benches|examples|proptest-regressions)"
    ".*[/_]tests[.]rs"
    "/host/src/import/superblocks"
    # Only for the test feature next-level.
    ".*/upgrade_probe[.]rs"
    # Cargo needs the manifest of every workspace member, but not its code.
    "/(history|testkit)/src"
    # Separate workspaces.
    "/(fuzz|history/checker)"
    # Inputs of other tools. The code that is generated from .proto files is committed.
    ".*([.]nix|[.]proto|[.]d[.]ts|/tsconfig[.]json|/clippy[.]toml)"
    "/daemon/ui/(package(-lock)?[.]json|vendor/.*/(LICENSE[^/]*|AUTHORS))"
    "/release"
  ];

  files =
    path: type:
    if builtins.any (pattern: builtins.match pattern path != null) excluded then
      [ ]
    else if type == "directory" then
      builtins.concatLists (
        builtins.attrValues (
          builtins.mapAttrs (name: files "${path}/${name}") (builtins.readDir (./. + path))
        )
      )
    else
      [ (./. + path) ];
in
[
  ../Cargo.lock
  ../Cargo.toml
]
++ files "" "directory"
