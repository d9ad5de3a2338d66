# Cases for ../guests.nix: what a hypervisor lacks, or is given past Blixard.
{ pkgs, ... }:
let
  inherit (import ./parts.nix) share;
  # The credential is a disk.
  warned = words: hypervisor: microvm: {
    warned = words;
    vm.credentials.token = "/run/token";
    vm.config.microvm = microvm // {
      inherit hypervisor;
    };
  };
in
{
  "a writable disk in the arguments" = warned "\"file=b.img\" is not a volume" "qemu" {
    qemu.extraArgs = [
      "-drive"
      "file=a.iso,media=cdrom"
      "-drive"
      "file=b.img"
    ];
  };
  "a list of drives without Blixard's" = warned "lacks credentials.disk" "firecracker" {
    firecracker.extraConfig.drives = [
      {
        path_on_host = "store";
        is_read_only = true;
      }
    ];
  };
  "huge pages on any host" = warned "without huge pages" "cloud-hypervisor" { hugepageMem = true; };
  "an old cloud-hypervisor" = warned "50.1 or newer" "cloud-hypervisor" {
    cloud-hypervisor.package = pkgs.cloud-hypervisor // {
      version = "49.0";
    };
  };
  "a switch to QEMU with 2048 MiB" = {
    warned = "set microvm.mem = 2050";
    vm = {
      hypervisor = "qemu";
      config.microvm.mem = 2048;
    };
  };
  "a switch to QEMU with a disk in other arguments" = {
    warned = "loses its disk \"path=b.img\"";
    vm = {
      hypervisor = "qemu";
      config.microvm.cloud-hypervisor.extraArgs = [
        "--disk=path=a.img,readonly=on"
        "path=b.img"
      ];
    };
  };
  "a notification from a store path" = {
    warned = "sends no boot notification";
    vm = {
      image = null;
      hypervisor = "firecracker";
      notifies = true;
      system = "x86_64-linux";
      vcpus = 1;
      memoryMiB = 64;
      runners = [ "${pkgs.hello}" ];
    };
  };
  "9p under stratovirt" = {
    refused = "does not support 9p";
    vm.config.microvm = {
      hypervisor = "stratovirt";
      shares = [ (share "9p" "/nix/store") ];
    };
  };
  "runners of another hypervisor" = {
    warned = "not built for qemu";
    vm = {
      image = null;
      hypervisor = "qemu";
      vcpus = 1;
      memoryMiB = 64;
      runners = [ (pkgs.hello // { hypervisor = "firecracker"; }) ];
    };
  };
  "9p under crosvm" = warned "9p shares do not work" "crosvm" {
    shares = [ (share "9p" "/nix/store") ];
  };
}
