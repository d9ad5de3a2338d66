# Cases for ../guests.nix: identity, options of microvm.nix's host module, and hypervisors.
{ lib, pkgs }:
let
  inherit (import ./parts.nix) volume;

  isX86 = pkgs.stdenv.hostPlatform.isx86_64;
  otherSystem = if isX86 then "aarch64-linux" else "x86_64-linux";

  identity = {
    "a host name" = {
      vm.config.networking.hostName = "mx1";
      warned = ''hostName = "mx1"'';
      holds = { replica, ... }: lib.elem "systemd.hostname=web-0" replica.kernelParams;
    };
    "a host name that the VM confirms" = {
      vm = {
        hostName = "mx1";
        config.networking.hostName = "mx1";
      };
      holds = { replica, ... }: lib.elem "systemd.hostname=mx1" replica.kernelParams;
    };
    "/etc/machine-id" = {
      vm.config.environment.etc.machine-id.text = "5e1f0c2ab7d94e6f8a3b1c0d9e8f7a6b";
      warned = "Set microvm.machineId";
    };
    "microvm.machineId" = {
      vm.config.microvm.machineId = "5e1f0c2a-b7d9-4e6f-8a3b-1c0d9e8f7a6b";
      holds =
        { replica, ... }:
        lib.elem "systemd.machine_id=5e1f0c2ab7d94e6f8a3b1c0d9e8f7a6b" replica.kernelParams;
    };
    "credentialFiles" = {
      vm.config.microvm.credentialFiles.token = "/run/secrets/token";
      warned = ''credentials.token = "/run/secrets/token"'';
    };
    "an option of microvm.vms" = {
      vm.restartIfChanged = false;
      refused = "updatePolicy";
    };
    "options of a check that the VM lacks" = {
      vm.checks.live.timeoutSeconds = 60;
      warned = "checks.live has no effect";
    };
    "registerWithMachined" = {
      vm.config.microvm.registerWithMachined = true;
      warned = "systemd-machined";
    };
    "a guest that imports nixpkgs itself" = {
      vm = {
        pkgs = null;
        config.nixpkgs.hostPlatform = otherSystem;
      };
      holds = { entry, ... }: entry.system == otherSystem;
    };
    "nixpkgs.config with the host's packages" = {
      vm.config.nixpkgs.config.allowUnfree = true;
      refused = "web.pkgs = null";
    };
    "a notification that never comes" = {
      vm = {
        notifies = true;
        config = { };
      };
      warned = "sends no boot notification";
    };
    "automatic failover with one copy" = {
      vm = {
        failover = "automatic";
        config.microvm.volumes = [ (volume "a.img") ];
      };
      warned = "volumes.replicas = 2";
    };
    "automatic failover of a pinned VM" = {
      vm = {
        failover = "automatic";
        host = "alpha";
        config = { };
      };
      warned = "pinned to alpha";
    };
    "a custom runner" = {
      vm.config.microvm.declaredRunner = pkgs.hello;
      warned = "declaredRunner";
    };
  };

  hypervisors =
    lib.genAttrs [ "alioth" "kvmtool" "stratovirt" ] (hypervisor: {
      vm.config.microvm = { inherit hypervisor; };
      refused = "${hypervisor} cannot ask a guest to shut down";
    })
    // {
      "no clean shutdown, and no data".vm = {
        stateless = true;
        config.microvm.hypervisor = "kvmtool";
      };
      "no control socket, and saved files" = {
        vm = {
          stateless = true;
          savedFiles = [ "/var/lib/acme" ];
          config.microvm.socket = null;
        };
        refused = "no control socket";
      };
      "Firecracker flushes volumes" = {
        vm.config.microvm = {
          hypervisor = "firecracker";
          volumes = [ (volume "a.img") ];
        };
        refused = if isX86 then null else "firecracker cannot ask";
        holds =
          { replica, ... }:
          map (drive: drive.cache_type or null) replica.firecracker.extraConfig.drives == [
            null
            "Writeback"
            null
            "Writeback"
          ];
      };
      "credentialFiles without QEMU" = {
        vm.stateless = true;
        vm.config.microvm = {
          hypervisor = "crosvm";
          credentialFiles.token = "/run/token";
        };
        refused = "web.credentials instead";
      };
      "cloud-hypervisor notifies only on x86_64" = {
        vm.config.microvm = {
          hypervisor = "cloud-hypervisor";
          vsock.cid = 10;
        };
        holds = { entry, ... }: entry.notifies == isX86;
      };
    };

in
identity // hypervisors
