# The package, and build-time validation of the generated files.
{
  config,
  lib,
  pkgs,
  ...
}:
let
  inherit (lib)
    getExe
    mkOption
    mkPackageOption
    types
    ;
  cfg = config.services.blixard;
in
{
  options.services.blixard = {
    package =
      mkPackageOption pkgs "blixard" {
        extraDescription = ''
          If the flake's input `nixpkgs` follows yours, each update that changes Rust or stdenv compiles the package again, which
          needs 2.4 GB of memory.
        '';
      }
      // {
        defaultText = lib.literalMD "the flake's package, built with the flake's own input `nixpkgs`";
      };

    check = mkOption {
      type = types.functionTo (types.functionTo types.package);
      internal = true;
      readOnly = true;
      description = ''
        Takes a subcommand (`check-config`, `check-manifest`) and a file, and returns a copy that builds only if the
        package accepts the file. The check is skipped if the builder cannot execute the package.
      '';
      default =
        command: file:
        if pkgs.stdenv.buildPlatform.canExecute pkgs.stdenv.hostPlatform then
          pkgs.runCommand "checked-${file.name}" { } ''
            ${getExe cfg.package} ${command} ${file}
            cp ${file} $out
          ''
        else
          file;
    };
  };
}
