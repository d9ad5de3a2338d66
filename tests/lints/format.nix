# Fails if a Nix or Rust file is not formatted. tests/all runs the same two commands.
{
  lib,
  cargo,
  nixfmt,
  runCommand,
  rustfmt,
}:
let
  source = lib.fileset.toSource {
    root = ../..;
    fileset = lib.fileset.fileFilter (
      file: file.hasExt "nix" || file.hasExt "rs" || file.hasExt "toml"
    ) ../..;
  };
in
runCommand "format"
  {
    nativeBuildInputs = [
      cargo
      nixfmt
      rustfmt
    ];
  }
  ''
    export HOME=$TMPDIR
    cd ${source}
    find . -name '*.nix' -exec nixfmt --check {} +
    # Unlike rustfmt on every file, this leaves out generated code.
    cargo fmt --all --check
    touch $out
  ''
