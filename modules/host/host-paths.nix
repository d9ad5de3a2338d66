# The paths that this host adds to the views of VMs; see agent/host/src/runner/host_paths.rs.
{ config, lib, ... }:
let
  inherit (lib) types;
  cfg = config.services.blixard;
  inherit (import ../lib/host-paths.nix { inherit lib; }) absolutePath;
in
{
  options.services.blixard.hostPaths = lib.mkOption {
    type = types.attrsOf (types.listOf absolutePath);
    default = { };
    example.legacy = [ "/srv/images" ];
    description = ''
      Files and directories of this host that a VM's hypervisor sees from its next start, by the name of the VM. This is
      {option}`services.blixard.vms.<name>.hostPaths` for prebuilt runners and for VMs from `blixard vm create`. Set it on
      every host that can run the VM.
    '';
  };

  config.environment.etc = lib.mkIf cfg.enable (
    lib.mapAttrs' (
      name: paths:
      lib.nameValuePair "blixard/host-paths/${name}" {
        text = lib.concatLines (map (path: "#: path ${path}") paths);
      }
    ) cfg.hostPaths
  );
}
