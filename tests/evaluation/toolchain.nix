# The package takes the default Rust of a nixpkgs if that is new enough, else the release that it requires, and else fails.
{
  lib,
  pkgs,
  runCommand,
}:
let
  rust = version: {
    rustc = { inherit version; };
    rustPlatform.buildRustPackage = package: package.passthru;
  };
  chosen =
    default: named:
    let
      package = pkgs.callPackage ../../package.nix {
        rustPackages = rust default;
        rustPackages_1_100 = lib.mapNullable rust named;
      };
    in
    (builtins.tryEval package.toolchain.rustc.version).value;

  failures = lib.runTests {
    testNewerDefault = {
      expr = chosen "1.101.0" "1.100.1";
      expected = "1.101.0";
    };
    testOlderDefault = {
      expr = chosen "1.99.0" "1.100.1";
      expected = "1.100.1";
    };
    testOnlyOlder = {
      expr = chosen "1.95.0" null;
      expected = false;
    };
  };
in
if failures == [ ] then
  runCommand "toolchain" { } "touch $out"
else
  throw (builtins.toJSON failures)
