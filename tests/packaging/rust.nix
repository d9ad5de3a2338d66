# The Rust tests that need no root, and clippy, as builds in the Nix sandbox.
{
  lib,
  pkgs,
  # The package, for its toolchain and its vendored dependencies.
  blixard,
}:
let
  check =
    name: attributes:
    blixard.overrideAttrs (
      package:
      attributes
      // {
        pname = "blixard-${name}";
        # Unfiltered: tests include the docs, the modules and the alert rules, and the tidy test reads every file.
        src = builtins.path {
          name = "source";
          path = ../..;
        };
        nativeBuildInputs = package.nativeBuildInputs ++ attributes.nativeBuildInputs;
        installPhase = "touch $out";
        dontFixup = true;
      }
    );
  # Package → the programs that tests use. like_nix_builder.py provides no others.
  programs = lib.importJSON ./test-programs.json;
in
{
  clippy = check "clippy" {
    nativeBuildInputs = [ blixard.toolchain.clippy ];
    # Only the lints that are errors by default fail this check. The toolchain follows nixpkgs, and each Rust release adds
    # warnings; tests/all denies those with the release that tests/needs.sh pins.
    buildPhase = "cargo clippy --workspace --all-targets --frozen --jobs $NIX_BUILD_CORES";
  };

  rust-tests = check "tests" {
    nativeBuildInputs = lib.attrVals (lib.attrNames programs) pkgs;
    # Not cargoCheckHook: it uses the release profile, which builds slowly and has no overflow checks.
    buildPhase = ''
      export HOME=$TMPDIR
      # The shell completions need a bash with readline, which stdenv's lacks.
      export PATH=${lib.makeBinPath [ pkgs.bashInteractive ]}:$PATH
      cargo test --workspace --frozen --no-fail-fast --jobs $NIX_BUILD_CORES -- --test-threads $NIX_BUILD_CORES --skip as_root_
    '';
  };
}
