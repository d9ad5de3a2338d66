# Options of microvm.nix's `microvm.vms.<name>` that a Blixard VM lacks, each with what to use instead.
{
  autostart = "Remove it. Every declared VM is started; `blixard vm stop NAME` keeps one stopped.";
  restartIfChanged = ''Remove it. A changed VM is restarted by default; updatePolicy = "manual" or "onRestart" defers that.'';
  flake = "Import the modules of that flake's NixOS configuration instead: config.imports = [ ./guest.nix ]. See docs/tutorials/migrate-existing-vms.md.";
  updateFlake = "Remove it. Update the VM by switching the hosts, and choose when it restarts with updatePolicy.";
  evaluatedConfig = "Import that configuration's modules instead: config.imports = [ ./guest.nix ]. See docs/tutorials/migrate-existing-vms.md.";
  extraModules = "Use config.imports instead.";
  nixpkgs = "Set pkgs to the packages of that nixpkgs instead; the guest's NixOS modules come from there too.";
}
