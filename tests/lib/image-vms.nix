# The VMs with `image` that scenarios and benchmarks run. tests/render writes their runners to tests/rendered/image-vms.json.
#
# tests/rig/image_vms.py replaces the stand-in for the source.
let
  source = "/nix/store/00000000000000000000000000000000-source";
  # The rig's hosts have no KVM.
  emulated = {
    kvm = false;
    memoryOverheadMiB = 384;
  };
in
{
  cpuModel = "qemu64";
  networks.default = {
    addresses = [ "192.168.1.210-192.168.1.219/24" ];
    gateway = [ "192.168.1.254" ];
    dns = [ "192.168.1.254" ];
  };
  networks.backend.private.subnet = "10.80.0.0/24";
  vms = {
    # A guest that has only its firmware. The UEFI shell can read and write its disks and variables.
    firmware = emulated // {
      image = {
        inherit source;
        sizeMiB = 16;
        cloudInit = { };
      };
      memoryMiB = 128;
      stopTimeoutSeconds = 1; # it ignores the power button
      volumes.replicas = 2;
    };
    # A guest whose disk has only a boot sector.
    seeded = emulated // {
      image = {
        inherit source;
        sizeMiB = 4;
        firmware = "bios";
      };
      memoryMiB = 32;
      stopTimeoutSeconds = 1;
      volumes.replicas = 2;
    };
    accelerated = {
      image = {
        inherit source;
        sizeMiB = 4;
        firmware = "bios";
      };
      memoryMiB = 32;
      volumes.replicas = 2;
    };
    debian = emulated // {
      image = {
        inherit source;
        sizeMiB = 1280;
        cloudInit = {
          runcmd = [ "echo first-boot >> /root/boots" ];
          ssh_genkeytypes = [ "ed25519" ];
        };
      };
      memoryMiB = 768;
      volumes.replicas = 2;
      credentials.token = "/run/secrets/token";
      live = "exec:true";
      stopTimeoutSeconds = 600;
      ready = "exec:test -e /run/cloud-init/result.json";
    };
    proxy = emulated // {
      image = {
        inherit source;
        sizeMiB = 1280;
        cloudInit.ssh_genkeytypes = [ "ed25519" ];
        interfaces = [ { } ];
      };
      network = "backend";
      service.enable = true;
      memoryMiB = 768;
      ready = "exec:grep 1370 /sys/class/net/eth1/mtu && grep 'DNS=.*10.80.0.1' /run/systemd/netif/state && ip route | grep 'via 10.80.0.1' && ip address show eth1 | grep 10.80.0.190/32 && ip route get 10.80.0.1 | grep 'src 10.80.0.2' && ip route get 192.0.2.1 | grep eth0";
    };
    # The UEFI shell, with a disk that has large sectors.
    sectors = emulated // {
      image = {
        inherit source;
        sizeMiB = 4;
        sectorSize = 4096;
        cloudInitFile = "/srv/user-data";
      };
      memoryMiB = 128;
    };
    static = emulated // {
      image = {
        inherit source;
        sizeMiB = 1280;
        cloudInit.ssh_genkeytypes = [ "ed25519" ];
        interfaces = [
          {
            addresses = [
              "192.168.1.220/24"
              "fd00:1::220/64"
            ];
            gateway = [ "192.0.2.1" ];
            dns = [ "192.168.1.253" ];
          }
        ];
      };
      memoryMiB = 768;
      stopTimeoutSeconds = 600;
      ready = "tcp://:22";
    };
    # It has a BIOS for the same reason as the guest of a_disk_image_runs_under_kvm.
    appliance = {
      image = {
        inherit source;
        sizeMiB = 1024;
        firmware = "bios";
        cloudInit.ssh_genkeytypes = [ "ed25519" ];
        interfaces = [ { addresses = [ "192.168.1.221/24" ]; } ];
        usb = [
          {
            id = "0403:6001";
            serials = [
              "stick-beta"
              "stick-gamma"
            ];
          }
        ];
        vhostNet = true;
        netQueues = 2;
      };
      vcpus = 2;
      cpuModel = "x86-64-v2";
      memoryMiB = 512;
      volumes.replicas = 2;
      ready = "tcp://:22";
    };
    # An imported machine, with the hardware that Proxmox gives it by default.
    imported = emulated // {
      image = {
        sizeMiB = 4;
        firmware = "bios";
        machine = "pc-i440fx-10.0";
        diskBus = "scsi";
        extraDisks.disk1.sizeMiB = 2;
      };
      memoryMiB = 32;
    };
    installer = emulated // {
      image = {
        cdrom = source;
        sizeMiB = 4;
        firmware = "bios";
        diskBus = "sata";
        interfaces = [ { model = "e1000e"; } ];
      };
      memoryMiB = 32;
      stopTimeoutSeconds = 1;
      volumes.replicas = 2;
    };
  };
}
