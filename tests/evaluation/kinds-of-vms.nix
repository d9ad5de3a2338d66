# The vms.nix of check_parts.py: a VM of each kind, whose runner depends on `edition`. Each guest traces its evaluation.
{
  blixard,
  lib,
  pkgs,
  ...
}:
let
  edition = builtins.readFile ./edition;
  guest = name: module: {
    imports = [
      blixard.nixosModules.guest
      module
    ];
    system.stateVersion = builtins.trace "evaluating ${name}" "26.11";
    environment.etc.edition.text = edition;
  };
  volume = {
    image = "data.img";
    mountPoint = "/var/lib";
    size = 64;
  };
in
{
  services.blixard.volumes.replicas = 2;
  services.blixard.vms = {
    # web.nix declares the rest.
    web.config = guest "web" { };
    replicated = {
      credentials.token = "/run/secrets/token";
      firewall.allow = [ { from = [ "web" ]; } ];
      config = guest "replicated" { microvm.volumes = [ volume ]; };
    };
    pinned = {
      host = "beta";
      hypervisor = "cloud-hypervisor";
      config = guest "pinned" {
        microvm.shares = [
          {
            source = "/srv/media";
            mountPoint = "/media";
            tag = "media";
            proto = "virtiofs";
          }
        ];
      };
    };
    shared = {
      sharedStorage.mountPoint = "/mnt/nfs";
      config = guest "shared" { microvm.volumes = [ volume ]; };
    };
    image = {
      network = lib.mkDefault [ ];
      memoryMiB = 512;
      image = {
        source = pkgs.writeText "disk.raw" edition;
        sizeMiB = 64;
        cloudInit.runcmd = [ "echo ${edition}" ];
      };
    };
    prebuilt = {
      network = [ ];
      runners = [ (pkgs.writeText "runner" edition) ];
      vcpus = 1;
      memoryMiB = 64;
    };
  };
}
