# Per-VM options for a guest that boots from a disk image. modules/image builds its runners.
{ config, lib, ... }:
let
  inherit (lib)
    literalExpression
    literalMD
    mkOption
    types
    ;
  inherit (import ../lib/private-networks.nix { inherit lib; }) bridgeOf;
  inherit (import ../lib/ranges.nix { inherit lib; }) isAddress parseInterface;

  nullable =
    type: example: description:
    mkOption {
      type = types.nullOr type;
      default = null;
      inherit example description;
    };
  choice =
    values: description:
    mkOption {
      type = types.enum values;
      default = builtins.head values;
      inherit description;
    };
  download = literalExpression ''pkgs.fetchurl { url = "…"; hash = "…"; }'';
  json =
    types.nullOr (
      types.oneOf [
        types.bool
        types.int
        types.float
        types.str
        (types.listOf json)
        (types.attrsOf json)
      ]
    )
    // {
      description = "JSON value";
    };

  sectorSize = choice [
    512
    4096
  ];
  addressList =
    type: example: description:
    mkOption {
      type = types.listOf type;
      default = [ ];
      inherit example description;
    };
  ip = types.addCheck types.str isAddress // {
    description = "IP address";
  };
  ipWithPrefix = types.addCheck types.str (text: parseInterface text != null) // {
    description = "IP address with a prefix length";
  };

  usbDevice.options = {
    id = mkOption {
      type = import ../lib/usb-id.nix { inherit lib; };
      apply = lib.toLower;
      example = "10c4:ea60";
      description = "Vendor and product, as {command}`lsusb` shows them.";
    };
    serials = mkOption {
      type = types.listOf (
        types.strMatching "[-!-+.-~]([- -+.-~]{0,124}[-!-+.-~])?"
        // {
          description = "ASCII serial number without commas";
        }
      );
      default = [ ];
      example = [
        "00f3a1c2"
        "00f3b907"
      ];
      description = ''
        Serial numbers of which the device must have one, such as those of the sticks in the primary and the standby. If empty,
        any device with the id matches.
      '';
    };
  };

  extraDisk.options = {
    sectorSize = sectorSize "Sector size in bytes, which must be the one that the disk was partitioned with.";
    sizeMiB = mkOption {
      type = types.ints.between 1 67108864;
      description = "Size of the disk in MiB. It grows at the next start, and never shrinks.";
    };
    source =
      nullable types.path download
        "Disk image with the initial contents. If null, the disk starts empty.";
  };

  interface.options = {
    bridge = nullable (types.strMatching "[^/: [:cntrl:]]{1,15}") "br-dmz" ''
      Bridge of the interface. If null, it is {option}`services.blixard.settings.vms.bridge`.
    '';
    mac =
      nullable (types.strMatching "[0-9A-Fa-f][02468ACEace](:[0-9A-Fa-f]{2}){5}") "02:00:00:00:00:20"
        ''
          Unicast MAC address, to which K is added for replica K. If null, it is derived from the VM's name and the
          interface's position.
        '';
    model = choice [
      "virtio"
      "e1000e"
      "e1000"
    ] "Network card. The Intel cards are for guests without virtio drivers.";
    addresses = addressList ipWithPrefix [ "192.168.1.20/24" ] ''
      Static addresses, in place of DHCP or an address from the cluster. They require cloud-init and a single replica, and count
      as {option}`firewall.addresses`.
    '';
    gateway = addressList ip [
      "192.168.1.1"
    ] "Default gateways for {option}`addresses`, at most one for each IP version.";
    dns = addressList ip [ "192.168.1.1" ] "DNS servers for {option}`addresses`.";
  };

  image.options = {
    source = nullable types.path download ''
      Disk image that the boot disk is created from, at the first start: raw, qcow2, VMDK, VHD, VHDX or VDI, optionally
      compressed. A changed source never overwrites the disk; {command}`blixard volume reseed` does. If null, the disk
      starts empty with {option}`image.cdrom`, and must otherwise be imported with
      {command}`blixard volume import --whole-disk`.
    '';
    sizeMiB = mkOption {
      type = types.ints.between 1 67108864;
      default = 10240;
      description = ''
        Size of the boot disk in MiB, which must hold the image. It grows at the next start, and never shrinks. The guest
        grows its own partitions.
      '';
    };
    sectorSize = sectorSize ''
      Sector size of the boot disk in bytes, which must be the one that it was partitioned with. 4096 requires UEFI.
    '';
    extraDisks = mkOption {
      type = types.attrsOf (types.submodule extraDisk);
      default = { };
      example.disk1.sizeMiB = 20480;
      description = "Further disks, named `disk1` to `disk5`. The number fixes a disk's place in the guest's hardware.";
    };
    diskBus = choice [ "virtio" "scsi" "sata" ] ''
      How the disks are attached. "scsi" is virtio-scsi, and "sata" is for guests without virtio drivers.
    '';
    cdrom = nullable types.path download ''
      Uncompressed ISO image in the CD-ROM drive, such as an installer. The guest boots from it only while its disk is not
      bootable.
    '';
    firmware = choice [ "uefi" "bios" ] ''
      Firmware of the guest. The variables of UEFI are a volume, so they are replicated and backed up with the disks.
      Secure Boot and a TPM are not available.
    '';
    machine = mkOption {
      type = types.strMatching "pc-(q35|i440fx)-[0-9]+[.][0-9]+";
      # Changing this default would change the hardware of existing guests.
      default = "pc-q35-10.0";
      example = "pc-i440fx-10.0";
      description = "QEMU's machine type. It includes a version, so that a newer QEMU presents the same hardware.";
    };
    uuid =
      nullable (types.strMatching "[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}")
        "6b1f3c52-0d7e-4a19-9c44-52a0e1d7b3f8"
        ''
          SMBIOS UUID of a VM with a single replica, for example that of an imported machine. If null, it is derived from the
          instance's name.
        '';
    interfaces = mkOption {
      type = types.listOf (types.submodule interface);
      apply =
        own:
        own
        ++ map (name: {
          bridge = bridgeOf name;
          mac = null;
          model = "virtio";
          addresses = [ ];
          gateway = [ ];
          dns = [ ];
        }) config.network;
      default = lib.optional (config.network == [ ]) { };
      defaultText = literalMD "one interface on the host's default bridge, unless the VM has a {option}`network`";
      example = [
        { }
        { bridge = "br-wan"; }
      ];
      description = "Network interfaces, at most 8. The position in the list fixes an interface's PCI address.";
    };
    vhostNet = mkOption {
      type = types.bool;
      default = false;
      description = "Whether the host's kernel passes the packets of virtio interfaces, instead of QEMU. It requires KVM.";
    };
    netQueues = mkOption {
      type = types.ints.between 1 64;
      default = 1;
      description = ''
        Number of queue pairs of each interface, so that several vCPUs can process its packets. More than one requires that all
        interfaces are virtio.
      '';
    };
    usb = mkOption {
      type = types.listOf (types.coercedTo types.str (id: { inherit id; }) (types.submodule usbDevice));
      default = [ ];
      example = [ "10c4:ea60" ];
      description = ''
        USB devices of the host that the guest gets, at most 8. The VM starts only on a host that has all of them, and cannot
        migrate live.
      '';
    };
    cloudInit =
      nullable (types.submodule { freeformType = types.attrsOf json; })
        { ssh_authorized_keys = [ "ssh-ed25519 AAAA…" ]; }
        ''
          cloud-config for a guest with cloud-init, which then also gets its host name, its cluster addresses and its
          {option}`credentials`. Most keys apply only at the first boot. The value is in the world-readable Nix store, so use
          {option}`image.cloudInitFile` for secrets. If both are null, the guest has no cloud-init disk.
        '';
    cloudInitFile = nullable (types.strMatching "/[^[:space:]]+") "/run/secrets/legacy-user-data" ''
      File on the host with the guest's user data, in place of {option}`image.cloudInit`. The user `blixard-vm` must be able
      to read it, and the VM runs only on hosts that have it.
    '';
    extraArgs = mkOption {
      type = types.listOf (types.strMatching "[^\n]*");
      default = [ ];
      example = [
        "-rtc"
        "base=localtime"
      ];
      description = "Further arguments for QEMU. The PCI slots 0x18 to 0x1c are free for their devices.";
    };
  };
in
{
  options.image = mkOption {
    type = types.nullOr (types.submodule image);
    default = null;
    example = literalExpression ''
      {
        source = pkgs.fetchurl { url = "…"; hash = "…"; };
        cloudInit.ssh_authorized_keys = [ "ssh-ed25519 AAAA…" ];
      }
    '';
    description = ''
      Declares a guest that boots any x86_64 operating system from a disk image under QEMU, as an alternative to
      {option}`config`. It requires {option}`memoryMiB`.
    '';
  };
}
