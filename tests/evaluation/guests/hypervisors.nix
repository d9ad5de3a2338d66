# Cases for ../guests.nix: what a hypervisor lacks, or is given past Blixard.
{ lib, pkgs, ... }:
let
  inherit (import ./parts.nix) share volume;
  # The credential is a disk.
  warned = words: hypervisor: microvm: {
    warned = words;
    vm.credentials.token = "/run/token";
    vm.config.microvm = microvm // {
      inherit hypervisor;
    };
  };
  refused =
    words: hypervisor: microvm:
    warned null hypervisor microvm // { refused = words; };
  memoryOf = version: expected: {
    vm.config.microvm = {
      hypervisor = "cloud-hypervisor";
      vsock.cid = 3;
      cloud-hypervisor.package = pkgs.cloud-hypervisor // {
        inherit version;
      };
      # Puts the text of the scripts into the runner's build command.
      vmHostPackages = pkgs // {
        writeShellScript = _: text: text;
      };
    };
    holds =
      { host, ... }:
      lib.hasInfix "--memory '${expected},size=" (lib.head host.services.blixard.vms.web.runners)
      .buildCommand;
  };
in
lib.optionalAttrs pkgs.stdenv.hostPlatform.isx86_64 {
  "Firecracker has a keyboard, and three vCPUs" = {
    vm.config.microvm = {
      hypervisor = "firecracker";
      vcpu = 3;
    };
    holds =
      { replica, ... }:
      lib.elem "i8042.nopnp=0" replica.kernelParams
      && !replica.firecracker.extraConfig.machine-config.smt;
  };
  "Firecracker loses vsock" = warned "no vsock connection after a pause" "firecracker" {
    vsock.cid = 3;
    firecracker.package = pkgs.firecracker // {
      version = "1.16.2";
    };
  };
}
// {
  "cloud-hypervisor 52 gets shared memory" = memoryOf "52.0" "shared=on";
  "cloud-hypervisor 53 keeps private memory" = memoryOf "53.0" "mergeable=on,shared=off";
  "a writable disk in the arguments" = refused "\"file=b.img\" is not a volume" "qemu" {
    qemu.extraArgs = [
      "-drive"
      "file=a.iso,media=cdrom"
      "-drive"
      "file=b.img"
    ];
  };
  "a list of drives without Blixard's" =
    refused "credentials.disk" "firecracker" {
      firecracker.extraConfig.drives = [
        {
          path_on_host = "store";
          is_read_only = true;
        }
      ];
    }
    // {
      isX86Only = true;
    };
  "a drive that ignores flushes" = {
    isX86Only = true;
    refused = ''flush requests for the drive "a.img"'';
    vm = {
      stateless = true;
      guestModule = false;
      config.microvm = {
        hypervisor = "firecracker";
        volumes = [ (volume "a.img") ];
        firecracker.extraConfig.drives = [ { path_on_host = "a.img"; } ];
      };
    };
  };
  "huge pages on any host" = warned "without huge pages" "cloud-hypervisor" { hugepageMem = true; };
  "transparent huge pages under crosvm" = warned null "crosvm" { hugepageMem = true; } // {
    isX86Only = true;
  };
  "hotplug memory is reserved once" = {
    vm.config.microvm = {
      hypervisor = "cloud-hypervisor";
      vsock.cid = 3;
      mem = 512;
      hotplugMem = 1024;
    };
    holds = { entry, ... }: entry.memoryMiB == 1536 && !entry ? hotplugMiB;
  };
  "2048 MiB on q35" =
    warned null "qemu" {
      mem = 2048;
      qemu.machine = "q35";
    }
    // {
      holds = { replica, ... }: replica.mem == 2048;
      isX86Only = true;
    };
  "a share with DAX" = {
    refused = "uses DAX";
    vm.stateless = true;
    vm.config.microvm = {
      hypervisor = "crosvm";
      shares = [ (share "virtiofs" "/nix/store" // { dax = true; }) ];
    };
  };
  "a platform device" = {
    refused = "is a platform device";
    vm.stateless = true;
    vm.config.microvm = {
      hypervisor = "crosvm";
      crosvm.deviceTreeOverlays = [ "gpu.dtbo" ];
      devices = [
        {
          bus = "platform";
          path = "17000000.gpu";
          crosvm.dtSymbol = "gpu";
        }
      ];
    };
  };
  "2048 MiB with the default hypervisor" = {
    isX86Only = true;
    holds = { entry, replica, ... }: replica.mem == 2050 && entry.memoryMiB == 2050;
    vm.config.microvm.mem = 2048;
  };
  "a switch to QEMU with 2048 MiB" = {
    isX86Only = true;
    holds = { entry, replica, ... }: replica.mem == 2050 && entry.memoryMiB == 2050;
    vm = {
      hypervisor = "qemu";
      config.microvm.mem = 2048;
    };
  };
  "a switch to QEMU with a disk in other arguments" = {
    refused = "would lose its disk \"path=b.img\"";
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
    vm.stateless = true;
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
  "9p under crosvm" =
    warned "9p shares do not work" "crosvm" {
      shares = [ (share "9p" "/nix/store") ];
    }
    // {
      isX86Only = true;
    };
}
