# Per-VM options for the timing of health checks.
{ lib, ... }:
let
  number =
    example: description:
    lib.mkOption {
      type = lib.types.nullOr (lib.types.ints.between 1 65535);
      default = null;
      inherit example;
      description = "${description} Changing it does not restart the VM.";
    };
  timing = check: threshold: {
    timeoutSeconds = number 60 "Time in seconds that one {option}`${check}` check may take. If null, it is 30.";
    intervalSeconds = number 10 "Pause in seconds between two {option}`${check}` checks. If null, it is 5.";
    failureThreshold = number 6 "Number of consecutive failed {option}`${check}` checks after which ${threshold}";
  };
in
{
  options.checks = {
    ready = timing "ready" "a ready replica becomes unready. If null, that takes 3 failures or 30 seconds of failures.";
    live = timing "live" "the VM is restarted. If null, that takes 30 seconds of failures.";
  };
}
