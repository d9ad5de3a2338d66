# What the module renders for the root volume of a guest that has no line about storage. ../rig/guests/root_volume.py boots from it.
{
  lib,
  # microvm.nix's source
  microvm,
  # module → the configuration of a host
  alone,
}:
let
  host = alone {
    services.blixard = {
      microvm = toString microvm;
      vms.db.config =
        { pkgs, ... }:
        {
          system.stateVersion = lib.trivial.release;
          # The runner's build command then has the text of each script in place of its path.
          microvm.vmHostPackages = pkgs // {
            writeShellScript = name: text: "<${name}>${text}<${name}>";
          };
        };
    };
  };
  vm = host.services.blixard.vms.db;
  buildCommand = builtins.unsafeDiscardStringContext (lib.head vm.runners).buildCommand;
  script = name: lib.elemAt (lib.splitString "<microvm-db-0-${name}>" buildCommand) 1;
  run = lib.splitString "runtime_args=" (script "microvm-run");
in
{
  fileSystem = { inherit (vm.evaluated.config.fileSystems."/") device fsType options; };
  volumeList = script "blixard-volumes";
  # The commands that precede the hypervisor.
  preparation = lib.head run;
  drive = lib.head (builtins.match ".*[ ']([^ ']*file=blixard-root[^ ']*).*" (lib.last run));
}
