# The known faults of hypervisor releases. Returns those that affect a guest, given its microvm.nix configuration.
#
# A fault exists from version `since` and before version `until`. It has either a `workaround`, which changes the configuration of
# each replica, or an `effect` and an `instead` for a warning. docs/manual/hypervisors.md lists them for users.
{ lib }:
microvm:
let
  faults = {
    cloud-hypervisor = [
      # It maps a memfd privately, so each written page counts twice towards the unit's limit. microvm.nix has no option for
      # shared memory, which cannot be mergeable.
      {
        since = "52.0";
        until = "53.0";
        applies = !microvm.hugepageMem;
        workaround = replaceInScripts "mergeable=on,shared=off" "shared=on";
      }
    ];
    firecracker = [
      # https://github.com/firecracker-microvm/firecracker/pull/6100 is not known to be in any release of 1.16.
      {
        since = "1.16.0";
        until = "1.17.0";
        applies = microvm.vsock.cid != null;
        effect = "accepts no vsock connection after a pause, such as for a backup, so logins and checks over vsock fail until the VM restarts";
        instead = "1.15, or 1.17 or newer";
      }
    ];
  };

  replaceInScripts = old: new: {
    vmHostPackages = microvm.vmHostPackages // {
      writeShellScript =
        name: text: microvm.vmHostPackages.writeShellScript name (lib.replaceStrings [ old ] [ new ] text);
    };
  };
  version = lib.getVersion microvm.${microvm.hypervisor}.package;
in
lib.filter (
  fault:
  fault.applies && lib.versionAtLeast version fault.since && lib.versionOlder version fault.until
) faults.${microvm.hypervisor} or [ ]
