# Per-VM options that control live migration.
{
  config,
  lib,
  options,
  ...
}:
let
  inherit (lib) mkOption types;
in
{
  options = {
    migration = {
      live = mkOption {
        type = types.enum [
          "auto"
          "always"
          "never"
        ];
        default = "auto";
        description = ''
          Whether a move, drain or reboot migrates the running guest instead of restarting it. `"auto"` does so where
          that is possible, and `"always"` waits or fails otherwise. `--live` and `--no-live` override this option. A
          host that shuts down restarts or stops the guest if it cannot migrate in time, even with `"always"`.
        '';
      };
      maxPauseMs = mkOption {
        type = types.ints.between 1 65535;
        default = 100;
        description = ''
          QEMU pauses the guest once it expects to send the remaining memory within this many milliseconds. The handover
          adds to the pause. A higher value lets a busy guest migrate with less throttling.
        '';
      };
      timeoutSeconds = mkOption {
        type = types.ints.between 1 65535;
        default = 900;
        description = "Time in seconds after which a migration that is still copying memory fails.";
      };
    };

    migrationPolicy = mkOption {
      type = types.attrs;
      internal = true;
      readOnly = true;
      default = lib.filterAttrs (
        name: value: value != options.migration.${name}.default
      ) config.migration;
      description = "The options in `migration` that differ from their defaults, as the manifest has them.";
    };
  };
}
